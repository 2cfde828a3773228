"""Valid payment files, for tests to damage."""

CSV = (
    "payer,payee,amount,currency,memo,end_to_end_id\n"
    "alice@HDFC,bob@ICICI,10.50,INR,rent for May,E1\n"
    'alice@HDFC,DE89 3704 0044 0532 0130 00,2,INR,"one, and two",E2\n'
)


def pain001(version: str = "03") -> str:
    """Return a pain.001 with three payments in two batches, and every way to name an account."""
    bic, date = ("BIC", "2020-01-0{}") if version == "03" else ("BICFI", "<Dt>2020-01-0{}</Dt>")
    return f"""<?xml version="1.0" encoding="UTF-8"?>
<Document xmlns="urn:iso:std:iso:20022:tech:xsd:pain.001.001.{version}"><CstmrCdtTrfInitn>
<GrpHdr>
  <MsgId>M&amp;1</MsgId><CreDtTm>2020-01-01T10:00:00</CreDtTm>
  <NbOfTxs>3</NbOfTxs>
  <CtrlSum>15.5</CtrlSum><InitgPty/>
</GrpHdr>
<PmtInf><PmtInfId>B1</PmtInfId>
  <PmtMtd>TRF</PmtMtd>
  <NbOfTxs>2</NbOfTxs>
  <CtrlSum>12.50</CtrlSum>
  <ReqdExctnDt>{date.format(1)}</ReqdExctnDt><Dbtr/>
  <DbtrAcct><Id><Othr><Id>Alice</Id></Othr></Id></DbtrAcct>
  <DbtrAgt><FinInstnId><ClrSysMmbId><MmbId>hdfc</MmbId></ClrSysMmbId></FinInstnId></DbtrAgt>
  <CdtTrfTxInf><PmtId><InstrId>I1</InstrId><EndToEndId>E&lt;1</EndToEndId></PmtId>
    <Amt><InstdAmt Ccy="INR">10.50</InstdAmt></Amt>
    <CdtrAgt><FinInstnId><{bic}>ICICINBB</{bic}></FinInstnId></CdtrAgt>
    <CdtrAcct><Id><Othr><Id>bob</Id></Othr></Id></CdtrAcct>
    <RmtInf><Ustrd>café</Ustrd><Ustrd>for May</Ustrd></RmtInf>
  </CdtTrfTxInf>
  <CdtTrfTxInf><PmtId><EndToEndId>E2</EndToEndId></PmtId>
    <Amt><InstdAmt Ccy="INR">2.000</InstdAmt></Amt>
    <CdtrAcct><Id><IBAN>DE89370400440532013000</IBAN></Id></CdtrAcct>
    <RmtInf><Strd><CdtrRefInf><Ref>RF18539007547034</Ref></CdtrRefInf></Strd></RmtInf>
  </CdtTrfTxInf>
</PmtInf>
<PmtInf><PmtInfId>B2</PmtInfId><PmtMtd>TRF</PmtMtd><NbOfTxs>1</NbOfTxs>
  <ReqdExctnDt>{date.format(2)}</ReqdExctnDt><Dbtr/>
  <DbtrAcct><Id><Othr><Id>alice@SBI</Id></Othr></Id></DbtrAcct><DbtrAgt><FinInstnId/></DbtrAgt>
  <CdtTrfTxInf><PmtId><EndToEndId>E3</EndToEndId></PmtId>
    <Amt><InstdAmt Ccy="INR">3</InstdAmt></Amt>
    <CdtrAcct><Id><Othr><Id>carol@SBI</Id></Othr></Id></CdtrAcct>
  </CdtTrfTxInf>
</PmtInf>
</CstmrCdtTrfInitn></Document>
"""
