from orchestrator.output.formats import pluralize, summarize_names


def test_a_count_agrees_with_its_noun():
    assert [pluralize(1, "bank"), pluralize(2000, "entry", "entries")] == ["1 bank", "2,000 entries"]


def test_a_long_list_of_names_is_summarized():
    names = ["gateway", *(f"BANK{number}" for number in range(40))]
    assert summarize_names(names) == "gateway, BANK0 and 39 more"
    assert summarize_names(names[:4]) == "gateway, BANK0, BANK1, BANK2"
