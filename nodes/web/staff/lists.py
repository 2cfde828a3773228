"""What the forms that take a list share. Their fields are in lists.html.j2."""

from typing import NamedTuple

from starlette.datastructures import FormData, UploadFile

from interbank.lists.rows import Choices, ListError


class ListForm(NamedTuple):
    """An uploaded list, and what the operator has said about it."""

    content: bytes
    choices: Choices

    def context(self, error: ListError | None = None) -> dict[str, object]:
        """Return the variables with which lists.html.j2 keeps the choices, and offers those that are missing."""
        context: dict[str, object] = {"choices": self.choices}
        if error:
            context |= {"errors": [(error.line, str(error))], "unknown_columns": error.unknown_columns}
        return context


async def read_list_form(form: FormData) -> ListForm:
    """Return the list in a form. Its content is empty if no file was chosen."""
    upload = form.get("file")
    choices = Choices(
        str(form.get("encoding", "")),
        [str(title) for title in form.getlist("ignore")],
        'choose its encoding in the field Encoding, which for Excel is usually "Western European (Windows)", or'
        " upload the workbook itself",
        "rename or remove it, or tick it to be ignored if it does not affect what a row means",
    )
    return ListForm(await upload.read() if isinstance(upload, UploadFile) else b"", choices)
