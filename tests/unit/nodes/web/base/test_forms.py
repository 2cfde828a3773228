"""Which errors a form shows itself, and which it leaves to the application."""

import pytest

from interbank import InvalidArgument, OutcomeUnknown, PermissionDenied, Unauthenticated
from nodes.web.base import forms


@pytest.mark.parametrize(
    ("error", "options", "shown"),
    [
        (InvalidArgument("no"), {}, (400, False)),
        (OutcomeUnknown("lost"), {}, (503, True)),
        (OutcomeUnknown("lost"), {"is_unknown": False}, (503, False)),
        (PermissionDenied("no"), {"shows_denial": True}, (403, False)),
    ],
)
def test_a_form_shows_an_error_and_whether_money_may_have_moved(monkeypatch, error, options, shown):
    def page(_request, _template, status, is_unknown, **_):
        return forms.Response(str(is_unknown), status)

    monkeypatch.setattr(forms, "page", page)
    with pytest.raises(forms.FormFailed) as raised, forms.errors_in_form(None, "answer", **options):
        raise error
    assert (raised.value.response.status_code, raised.value.response.body == b"True") == shown


@pytest.mark.parametrize(
    ("error", "shows_denial"),
    [(Unauthenticated("ended"), True), (PermissionDenied("no"), False), (KeyError(), True)],
)
def test_an_ended_session_a_denial_and_a_bug_pass_through(error, shows_denial):
    with pytest.raises(type(error)), forms.errors_in_form(None, "answer", shows_denial=shows_denial):
        raise error
