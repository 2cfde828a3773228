"""Writes the pain.001 file of a payout run, which tells the real bank to make the transfers.

The file is not stored, because it contains personal data that must be erasable. It is written again for each
download, and compared with the digest that was stored when the run was sealed. The same records must therefore
give the same bytes, in every later release too.
"""

from collections.abc import Iterable
from datetime import UTC, date, datetime
from hashlib import sha256
from importlib.resources import files

lazy from lxml import etree
lazy from sepaxml import SepaTransfer

from nodes.core.closed_loop.payouts import Payout, PayoutRun, end_to_end_id, execution_date_of
from nodes.core.funding.sepa import NOT_PROVIDED, sepa_name


def write_file(run: PayoutRun, payouts: Iterable[Payout]) -> bytes:
    """Return the file of a sealed run in euros, with a transfer for each of the ``payouts`` that is not left out.

    The message ID also identifies the file's only batch.
    Raises `ValueError` unless the result follows its schema, which requires at least one transfer. Call this in
    a thread, because thousands of transfers take tenths of a second.
    """
    version, sealed_at = f"pain.001.001.{run.pain_version}", datetime.fromtimestamp(run.sealed_at_us // 10**6, UTC)
    debtor = {"name": sepa_name(run.debtor_name), "IBAN": run.debtor_iban, "currency": run.currency, "batch": True}
    transfers = SepaTransfer(debtor, version, clean=False)
    for payout in sorted((payout for payout in payouts if not payout.left_out), key=lambda payout: payout.id):
        reference = end_to_end_id(payout.id)
        transfers.add_payment(
            {
                "name": payout.holder,
                "IBAN": payout.iban,
                "amount": payout.amount_minor,
                "endtoend_id": reference,
                "description": f"Payout {reference}",
                "execution_date": date.fromisoformat(execution_date_of(run)),
            }
        )
    document = etree.fromstring(transfers.export(validate=False))
    # The library draws random IDs, which would defeat the bank's check for duplicates, and reads the clock.
    for element in document.iter("{*}MsgId", "{*}PmtInfId"):
        element.text = run.message_id
    for element in document.iter("{*}CreDtTm"):
        element.text = f"{sealed_at:%Y-%m-%dT%H:%M:%SZ}"
    # Without a BIC, SEPA's rules require this placeholder, which the library omits.
    namespace = f"{{{document.nsmap[None]}}}"
    for element in document.iterfind(".//{*}DbtrAgt/{*}FinInstnId"):
        etree.SubElement(etree.SubElement(element, f"{namespace}Othr"), f"{namespace}Id").text = NOT_PROVIDED
    schema = etree.XMLSchema(etree.fromstring((files("sepaxml") / "schemas" / f"{version}.xsd").read_bytes()))
    if not schema.validate(document):  # The validator's message is not passed on, because it may quote a name.
        raise ValueError(f"the payout file does not follow the schema of {version}")
    etree.indent(document)
    return b'<?xml version="1.0" encoding="UTF-8"?>\n' + etree.tostring(document, method="c14n") + b"\n"


def digest_file(content: bytes) -> str:
    """Return the value of `PayoutRun.file_digest` for a file, which is its SHA-256 hash in hexadecimal."""
    return sha256(content).hexdigest()
