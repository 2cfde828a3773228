"""Shows the error of a submitted form inside that form, which keeps what the user has entered."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from fastapi import Request, Response

from interbank import ClientError, PermissionDenied, Unauthenticated
from nodes.web.base.pages import page
from nodes.web.base.problems import localize


class FormFailed(Exception):
    """Ends a route with the ``response`` that `errors_in_form` has rendered."""

    def __init__(self, response: Response) -> None:
        super().__init__(response.status_code)
        self.response = response


@contextmanager
def errors_in_form(
    request: Request,
    template: str,
    *,
    shows_denial: bool = False,
    fields: Mapping[str, str] | None = None,
    **context: object,
) -> Iterator[None]:
    """If the block raises `ClientError`, respond with ``template``, which replaces the form's message.

    In addition to ``context``, the template gets ``problem``, and ``is_unknown`` if money may have moved. An ended
    session still leads to the login page, and a denial to the usual error, unless ``shows_denial`` is set
    or only the password is wrong. ``fields`` maps the API's fields to the form's, as in `localize`.
    """
    try:
        yield
    except ClientError as error:
        is_denial = isinstance(error, PermissionDenied) and "password" not in dict(error.violations)
        if isinstance(error, Unauthenticated) or (is_denial and not shows_denial):
            raise
        problem = localize(error, fields)
        context = {"problem": problem, "is_unknown": error.may_have_moved, **context}
        raise FormFailed(page(request, template, problem.status, **context)) from error


async def respond_to_failed_form(_request: Request, error: Exception) -> Response:
    """Handle `FormFailed` for the whole application."""
    assert isinstance(error, FormFailed)
    return error.response
