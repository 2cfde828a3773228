"""Payment files for tests and benchmarks. A payment is (payee, amount), and an account user@BANK or an IBAN."""

from collections.abc import Iterable, Sequence


def csv_file(payer: str, payments: Iterable[tuple[str, str]], id_prefix: str = "E") -> bytes:
    """Return a CSV without a currency."""
    rows = (
        f"{payer},{payee},{amount},Salary,{id_prefix}{number}\n" for number, (payee, amount) in enumerate(payments)
    )
    return f"payer,payee,amount,memo,end_to_end_id\n{''.join(rows)}".encode()


def pain001_file(name: str, payer: str, payments: Sequence[tuple[str, str]]) -> bytes:
    """Return a pain.001.001.09 in INR, whose payments are on the lines from 2 on."""
    transfers = "".join(
        f'\n<CdtTrfTxInf><PmtId><EndToEndId>E{number}</EndToEndId></PmtId><Amt><InstdAmt Ccy="INR">{amount}'
        f"</InstdAmt></Amt><CdtrAgt>{_agent(payee)}</CdtrAgt><Cdtr><Nm>Payee</Nm></Cdtr>"
        f"<CdtrAcct>{_account(payee)}</CdtrAcct><RmtInf><Ustrd>Salary</Ustrd></RmtInf></CdtTrfTxInf>"
        for number, (payee, amount) in enumerate(payments)
    )
    return (
        '<Document xmlns="urn:iso:std:iso:20022:tech:xsd:pain.001.001.09"><CstmrCdtTrfInitn>'
        f"<GrpHdr><MsgId>{name}</MsgId><CreDtTm>2020-01-01T00:00:00</CreDtTm><NbOfTxs>{len(payments)}</NbOfTxs>"
        "<InitgPty/></GrpHdr><PmtInf><PmtInfId>1</PmtInfId><PmtMtd>TRF</PmtMtd>"
        f"<ReqdExctnDt><Dt>2020-01-01</Dt></ReqdExctnDt><Dbtr/><DbtrAcct>{_account(payer)}</DbtrAcct>"
        f"<DbtrAgt>{_agent(payer)}</DbtrAgt>{transfers}</PmtInf></CstmrCdtTrfInitn></Document>"
    ).encode()


def _account(account: str) -> str:
    user, _, bank = account.partition("@")
    return f"<Id><Othr><Id>{user}</Id></Othr></Id>" if bank else f"<Id><IBAN>{account}</IBAN></Id>"


def _agent(account: str) -> str:
    bank = account.partition("@")[2]
    return f"<FinInstnId>{bank and f'<ClrSysMmbId><MmbId>{bank}</MmbId></ClrSysMmbId>'}</FinInstnId>"
