"""What a route of the console receives of the text that a person has typed or pasted."""

import re
from importlib.resources import files

import httpx
import pytest
from fastapi import APIRouter, Request

from nodes.web.customers.app import Screens, create_app

router = APIRouter()


@router.post("/")
async def echo(request: Request):
    return [request.query_params.multi_items(), (await request.form()).multi_items()]


async def receive(fields):
    transport = httpx.ASGITransport(create_app(None, None, [Screens([], [router])]))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        query, form = (await client.post("/", params=fields, data=fields)).json()
    assert query == form
    return [text for _, text in form]


@pytest.mark.parametrize("padding", [" ", "\t\r\n", "\u00a0", "\u3000", "\u200b ", "\u202a\u202c", "\ufeff"])
async def test_only_the_ends_of_a_field_are_trimmed(padding):
    texts = ["Café  à 1+1&2=%20", "", f"a{padding}b"]
    assert await receive({"memo": [padding + text + padding for text in texts]}) == texts


async def test_no_password_field_of_any_page_is_trimmed():
    pages = "".join(template.read_text() for template in files("nodes.web").glob("**/*.j2"))
    names = set(re.findall(r'<input(?=[^>]*type="password")[^>]* name="(\w+)"', pages))
    assert set(await receive(dict.fromkeys(names, " two words "))) == {" two words "}


async def test_a_name_that_was_copied_from_a_mail_works_in_every_field_but_a_password():
    fields = dict.fromkeys(("user", "address_or_name", "member", "password"), "anna\u200b.s")
    assert await receive(fields) == ["anna.s", "anna.s", "anna.s", "anna\u200b.s"]
