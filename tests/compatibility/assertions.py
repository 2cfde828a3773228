"""Comparisons of a restored cluster with what its release recorded."""


def only_fields_of(recorded, value):
    """Return ``value`` without the fields that were added since ``recorded``."""
    if isinstance(recorded, dict) and isinstance(value, dict):
        return {name: only_fields_of(recorded[name], value[name]) for name in recorded if name in value}
    if isinstance(recorded, list) and isinstance(value, list) and len(recorded) == len(value):
        return list(map(only_fields_of, recorded, value))
    return value


def assert_has_display_names(alice, *, is_whole=True):
    assert alice.look_up_payee("bob@HDFC").name == "Bob M."
    if is_whole:
        assert alice.look_up_payee("frank@HDFC").name == "Frank Ö."


def assert_passes_audit(cluster):
    """Allow only the finding about carol, whose account the recordings opened without adding a user."""
    report = cluster.report("audit", expect=None)
    assert not report["absent_banks"]
    for finding in report["findings"]:
        assert (finding["check"], "carol@HDFC" in finding["message"]) == ("registry", True), finding
