"""Generates the references for cluster.yaml, users.json, the HTTP API and the gRPC API from their sources.

Each page begins with a hand-written introduction, and everything after `MARK` is generated. The pages are
committed, so that they can be read without building the site. Sphinx generates the references for the command
line and the Python library while it builds the site.
"""

import ast
import inspect
import json
import re
import subprocess
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any, get_args, get_origin

import click
from google.protobuf import descriptor_pb2 as descriptors
from pydantic import BaseModel

from interbank.v1 import access_pb2
from nodes.http_api.main import create_app
from orchestrator.config.schema import ClusterSettings
from orchestrator.config.users_json import FileSchema, UserSchema

ROOT = Path(__file__).parents[2]
MARK = "<!-- `make references` generates the rest of this page. Edit the source, not the text below. -->\n"

Json = dict[str, Any]
Blocks = Iterator[str]
"""The paragraphs, headings and list items of a page, in Markdown."""


def _link(heading: str) -> str:
    return f"[{heading}](#{re.sub(r'[^a-z0-9_ -]', '', heading.lower()).replace(' ', '-')})"


def _prose(text: str) -> str:
    """Return a description as Markdown, in which a placeholder such as <name> is not mistaken for HTML."""
    return re.sub(r"(`[^`]*`)|<", lambda match: match[1] or r"\<", textwrap.dedent(text).strip())


def _item(name: str, facts: Sequence[str], description: str) -> str:
    """Return a list item for a key, a field or a parameter. ``facts`` are its type and the like."""
    title = f"- **`{name}`**" + (f" ({', '.join(facts)})" if facts else "")
    return f"{title}: {textwrap.indent(_prose(description), '  ').lstrip()}" if description.strip() else title


# cluster.yaml and users.json


@cache
def _attribute_docstrings(model: type) -> dict[str, str]:
    """Return the docstring below each field of a model. A subclass may replace an inherited docstring."""
    found = {}
    for base in reversed(model.__mro__[: model.__mro__.index(BaseModel)]):
        (definition,) = ast.parse(inspect.getsource(base)).body
        assert isinstance(definition, ast.ClassDef)
        for statement, following in zip(definition.body, definition.body[1:], strict=False):
            match statement, following:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    found[name] = inspect.cleandoc(text)
    return found


def _find_section(annotation: object) -> tuple[type[BaseModel], str] | None:
    """Return the model of a key that contains other keys, and what its path adds for a mapping or a list."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation, ""
    for argument in get_args(annotation):
        if found := _find_section(argument):
            suffixes: dict[object, str] = {dict: ".NAME", tuple: "[]", list: "[]"}
            return found[0], suffixes.get(get_origin(annotation), "") + found[1]
    return None


def describe_keys(model: type[BaseModel], path: str = "", seen: dict[type, str] | None = None) -> Blocks:
    """Describe the keys of a model, and then each nested section under a heading of its own.

    ``seen`` maps each model that has been described to the path of its section, so that none is repeated.
    """
    seen = {} if seen is None else seen
    descriptions, sections = _attribute_docstrings(model), []
    for name, field in model.model_fields.items():
        if name not in descriptions:
            raise click.ClickException(f"{model.__name__}.{name} has no docstring, so it cannot be documented")
        description = descriptions[name]
        if found := _find_section(field.annotation):
            section, section_path = found[0], f"{path}{name}{found[1]}"
            if seen.setdefault(section, section_path) == section_path:
                sections.append((section, section_path))
            description += f" Its keys are listed under {_link(f'`{seen[section]}`')}."
        yield _item(name, (), description)
    for section, section_path in sections:
        yield f"{'###' if path else '##'} `{section_path}`"
        yield _prose(inspect.cleandoc(section.__doc__ or ""))
        yield from describe_keys(section, f"{section_path}.", seen)


def describe_users_json() -> Blocks:
    """Describe users.json. Its schema has two roots, because each user is validated separately."""
    yield _prose(inspect.cleandoc(FileSchema.__doc__ or ""))
    yield from describe_keys(FileSchema)
    yield "## The keys of a user"
    yield from describe_keys(UserSchema)


# The HTTP API


def _json_type(schema: Json) -> str:
    if "$ref" in schema:
        return _link(schema["$ref"].rpartition("/")[2])
    if alternatives := schema.get("anyOf") or schema.get("oneOf"):
        return " or ".join(dict.fromkeys(map(_json_type, alternatives)))
    if values := schema.get("enum") or ([schema["const"]] if "const" in schema else None):
        return " or ".join(f"`{value}`" for value in values)
    if schema.get("type") == "array":
        return f"array of {_json_type(schema.get('items', {}))}"
    return str(schema.get("format") or schema.get("type") or "any value")


def _json_item(name: str, schema: Json, description: str, *facts: str) -> str:
    default = schema.get("default")
    notes = [_json_type(schema), *filter(None, facts)]
    notes += [] if default in (None, "", [], {}) else [f"default `{_json_literal(default)}`"]
    notes += ["deprecated"] * bool(schema.get("deprecated"))
    return _item(name, notes, description)


def _json_literal(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _media_types(message: Json) -> str:
    """Describe the body of a request or a response."""
    return "; ".join(
        _json_type(content["schema"]) if media_type.endswith("json") else f"`{media_type}`"
        for media_type, content in message.get("content", {}).items()
    )


def _describe_response(status: str, response: Json) -> str:
    headers = (f"Header `{name}`: {header['description']}" for name, header in response.get("headers", {}).items())
    return _item(
        status, list(filter(None, [_media_types(response)])), " ".join([response["description"], *headers])
    )


def _describe_operation(request_line: str, operation: Json, shared_errors: dict[str, Json]) -> Blocks:
    yield f"### {operation['summary']}"
    yield f"`{request_line}`" + " (deprecated)" * bool(operation.get("deprecated"))
    yield _prose(operation.get("description", ""))
    if security := operation.get("security"):
        options = (" with ".join(f"`{scheme}`" for scheme in option) for option in security)
        yield f"**Credentials:** {', or '.join(options)}."
    if parameters := operation.get("parameters"):
        yield "**Parameters**"
        for parameter in parameters:
            facts = f"in the {parameter['in']}", "required" * parameter.get("required", False)
            yield _json_item(parameter["name"], parameter["schema"], parameter.get("description", ""), *facts)
    if body := operation.get("requestBody"):
        yield f"**Request body:** {_media_types(body)}. {_prose(body.get('description', ''))}".rstrip()
    yield "**Responses**"
    shared = [
        status for status, response in operation["responses"].items() if shared_errors.get(status) == response
    ]
    for status, response in operation["responses"].items():
        if status not in shared:
            yield _describe_response(status, response)
    if shared:
        yield f"- The {_link('common errors')} {', '.join(shared)}."


def _find_shared_errors(operations: Sequence[Json]) -> dict[str, Json]:
    """Return the error responses that several operations document in the same words, by status code."""
    errors = [item for operation in operations for item in operation["responses"].items() if item[0] >= "400"]
    counts = Counter(map(repr, errors))
    # The most frequent wording of a status code comes last, and so replaces the others.
    by_frequency = sorted(errors, key=lambda error: counts[repr(error)])
    return dict(sorted(dict(error for error in by_frequency if counts[repr(error)] > 2).items()))


def describe_http_api(document: Json) -> Blocks:
    """Describe an OpenAPI document: its credentials, errors, operations, webhooks and schemas."""
    operations = [
        (f"{method.upper()} {path}", operation)
        for path, methods in document["paths"].items()
        for method, operation in methods.items()
    ]
    yield _prose(document["info"].get("description", ""))
    yield "## Credentials"
    for name, scheme in document["components"]["securitySchemes"].items():
        yield _item(name, (), scheme["description"])
    yield "## Common errors"
    shared_errors = _find_shared_errors([operation for _, operation in operations])
    for status, response in shared_errors.items():
        yield _describe_response(status, response)

    tags = {tag["name"]: tag.get("description", "") for tag in document.get("tags", ())}
    for tag in dict.fromkeys(operation["tags"][0] for _, operation in operations):
        yield f"## {tag}"
        yield _prose(tags.get(tag, ""))
        for request_line, operation in operations:
            if operation["tags"][0] == tag:
                yield from _describe_operation(request_line, operation, shared_errors)
    yield "## Requests that your webhook endpoint receives"
    for methods in document["webhooks"].values():
        yield from _describe_operation("POST to the URL of your endpoint", methods["post"], {})

    yield "## Objects"
    for name, schema in document["components"]["schemas"].items():
        yield f"### {name}"
        yield _prose(schema.get("description", ""))
        if "properties" not in schema and "enum" not in schema:  # the description of an enum lists its values
            yield f"The value is {_json_type(schema)}."
        for member, definition in schema.get("properties", {}).items():
            required = "required" * (member in schema.get("required", ()))
            yield _json_item(member, definition, definition.get("description", ""), required)


# The gRPC API

_PACKAGE = ".interbank.v1."
_Field = descriptors.FieldDescriptorProto
_File = descriptors.FileDescriptorProto
_Message = descriptors.DescriptorProto


def _proto_type(name: str) -> str:
    return _link(name.removeprefix(_PACKAGE)) if name.startswith(_PACKAGE) else f"`{name.lstrip('.')}`"


def _field_type(field: _Field, message: _Message) -> str:
    for nested in message.nested_type:
        if nested.options.map_entry and field.type_name.endswith(f".{nested.name}"):
            return "map from {} to {}".format(*(_field_type(part, nested) for part in nested.field))
    name = _proto_type(field.type_name) if field.type_name else _Field.Type.Name(field.type)[5:].lower()
    return "repeated " * (field.label == _Field.LABEL_REPEATED) + "optional " * field.proto3_optional + name


def _describe_callers(rule: access_pb2.AccessRule) -> str:
    """Describe the access rule that the server enforces for an RPC."""

    def join(enum: Any, numbers: Sequence[int]) -> str:
        return " or ".join(f"`{enum.Name(number).rpartition('_')[2].lower()}`" for number in numbers)

    def session(roles: Sequence[access_pb2.Role.ValueType]) -> str:
        return f", with the session of a user whose role is {join(access_pb2.Role, roles)}" if roles else ""

    callers = [f"a certificate of kind {join(access_pb2.PeerKind, rule.peers)}{session(rule.roles)}"] * bool(
        rule.peers
    )
    callers += [f"the console{session(rule.console.roles)}"] * rule.HasField("console")
    callers += [f"an API key with the scope {join(access_pb2.Scope, rule.scopes)}"] * bool(rule.scopes)
    return (
        f"**Callers:** {'; or '.join(callers)}."
        + " The call must come through the HTTP API." * rule.only_through_api
    )


class _ProtoFile:
    """Describes one .proto file. A *path* locates a declaration, as in ``SourceCodeInfo.Location``."""

    def __init__(self, file: _File) -> None:
        self._file = file
        self._locations = {tuple(location.path): location for location in file.source_code_info.location}

    def describe(self) -> Blocks:
        yield f"## {Path(self._file.name).name}"
        yield self._comment(_File.SYNTAX_FIELD_NUMBER)
        for index, service in enumerate(self._file.service):
            yield from self._describe_service(service, _File.SERVICE_FIELD_NUMBER, index)
        for index, message in enumerate(self._file.message_type):
            yield from self._describe_message(message, "", _File.MESSAGE_TYPE_FIELD_NUMBER, index)
        for index, enum in enumerate(self._file.enum_type):
            yield from self._describe_enum(enum, "", _File.ENUM_TYPE_FIELD_NUMBER, index)

    def _comment(self, *path: int) -> str:
        return _prose(self._locations[path].leading_comments)

    def _describe_service(self, service: descriptors.ServiceDescriptorProto, *path: int) -> Blocks:
        yield f"### {service.name}"
        yield self._comment(*path)
        for index, method in enumerate(service.method):
            request = "a stream of " * method.client_streaming + _proto_type(method.input_type)
            response = "a stream of " * method.server_streaming + _proto_type(method.output_type)
            yield f"#### {service.name}.{method.name}"
            yield self._comment(*path, service.METHOD_FIELD_NUMBER, index)
            yield f"**Request:** {request}. **Response:** {response}."
            yield _describe_callers(method.options.Extensions[access_pb2.access])

    def _describe_message(self, message: _Message, prefix: str, *path: int) -> Blocks:
        yield f"### {prefix}{message.name}"
        yield self._comment(*path)
        for index, field in enumerate(message.field):
            facts = [_field_type(field, message)] + ["deprecated"] * field.options.deprecated
            if field.HasField("oneof_index") and not field.proto3_optional:
                facts.append(f"one of `{message.oneof_decl[field.oneof_index].name}`")
            if not (comment := self._locations[*path, message.FIELD_FIELD_NUMBER, index].leading_comments):
                raise click.ClickException(
                    f"{message.name}.{field.name} has no comment, so it cannot be documented"
                )
            yield _item(field.name, facts, comment)
        prefix += f"{message.name}."
        for index, nested in enumerate(message.nested_type):
            if not nested.options.map_entry:
                yield from self._describe_message(nested, prefix, *path, message.NESTED_TYPE_FIELD_NUMBER, index)
        for index, enum in enumerate(message.enum_type):
            yield from self._describe_enum(enum, prefix, *path, message.ENUM_TYPE_FIELD_NUMBER, index)

    def _describe_enum(self, enum: descriptors.EnumDescriptorProto, prefix: str, *path: int) -> Blocks:
        yield f"### {prefix}{enum.name}"
        yield self._comment(*path)
        for index, value in enumerate(enum.value):
            yield _item(value.name, (), self._locations[*path, enum.VALUE_FIELD_NUMBER, index].leading_comments)


def describe_grpc_api(buf: str) -> Blocks:
    """Describe all .proto files, which the program ``buf`` compiles together with their comments."""
    command = buf, "build", "proto", "--as-file-descriptor-set", "--exclude-imports", "--output", "-"
    compiled = subprocess.check_output(command, cwd=ROOT)  # noqa: S603 - the Makefile names the program
    for file in sorted(descriptors.FileDescriptorSet.FromString(compiled).file, key=lambda file: file.name):
        yield from _ProtoFile(file).describe()


@click.command()
@click.argument("buf")
@click.option("--check", is_flag=True, help="Write nothing, and fail if a page is out of date.")
def main(buf: str, check: bool) -> None:
    """Regenerate the pages in docs/reference and the OpenAPI document. BUF is the path of the buf program."""
    document = create_app(None).openapi()  # type: ignore[arg-type]  # No route is called.
    texts = {ROOT / "client/interbank/openapi.json": json.dumps(document, indent=1) + "\n"}
    pages = {
        "cluster-yaml.md": describe_keys(ClusterSettings),
        "users-json.md": describe_users_json(),
        "http-api.md": describe_http_api(document),
        "grpc.md": describe_grpc_api(buf),
    }
    for name, blocks in pages.items():
        page = ROOT / "docs/reference" / name
        old = page.read_text(encoding="utf-8")
        texts[page] = "\n".join([old[: old.index(MARK)] + MARK, *(f"{block}\n" for block in blocks if block)])
    for path, text in texts.items():
        if not path.exists() or path.read_text(encoding="utf-8") != text:
            if check:
                raise click.ClickException(f"{path.relative_to(ROOT)} is out of date: run `make references`")
            path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
