"""Writes small camt.053 files."""

IBAN = "DE89370400440532013000"


def tag(path: str, content: str) -> str:
    for name in reversed(path.split("/")):
        content = f"<{name}>{content}</{name}>"
    return content


def money(amount: str, direction: str = "", currency: str = "EUR") -> str:
    return f'<Amt Ccy="{currency}">{amount}</Amt>' + (direction and tag("CdtDbtInd", direction))


def entry(*content: str, amount="25.00", direction="CRDT", status="BOOK", day="<Dt>2026-03-02</Dt>") -> str:
    return tag("Ntry", money(amount, direction) + tag("Sts", status) + tag("BookgDt", day) + "".join(content))


def detail(text: str, *content: str) -> str:
    return tag("NtryDtls/TxDtls", "".join(content) + tag("RmtInf/Ustrd", text))


def statement(*content: str, account: str = tag("IBAN", IBAN)) -> str:
    return tag("Stmt", tag("Acct/Id", account) + "".join(content))


def document(*statements: str, name: str = "camt.053.001.02", prolog: str = "") -> bytes:
    body = tag("BkToCstmrStmt", "".join(statements))
    return f'{prolog}<Document xmlns="urn:iso:std:iso:20022:tech:xsd:{name}">{body}</Document>'.encode()


def file_of(*entries: str, **options: str) -> bytes:
    return document(statement(*entries), **options)
