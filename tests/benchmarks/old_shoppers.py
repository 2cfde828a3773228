"""Customers of release 2.0, whose pages needed a separate login before every payment with a passkey."""

from nodes.common.errors import CommandError
from orchestrator.lab.bench.shoppers import Browser, Shoppers


class OldShoppers(Shoppers):
    """Makes the requests that the forms and scripts of release 2.0 make."""

    async def approve_with_passkey(self, browser: Browser, path: str) -> None:
        await browser.visit(f"/login/passkey?next={path}", next=path)
        await browser.visit(path, "form")
        await browser.visit(path, "receipt", bank=self.payer_bank)

    async def pay_at_stall(self, browser: Browser, amount: str) -> None:
        code = f"/to/{self.shop_account}"
        await browser.visit(code)
        await browser.visit(f"/login/passkey?next={code}", next=code)
        await browser.visit(code)
        form = {"payee": self.shop_account, "bank": self.payer_bank, "amount": amount}
        confirmation = await browser.visit("/account/transfers", **form)
        payment_id = confirmation.url.path.rpartition("/")[2]
        browser.headers["HX-Request"] = "true"
        receipt = await browser.visit("/account/transactions", action="pay", payment_id=payment_id, **form)
        if 'id="receipt" class="notice green"' not in receipt.text:
            raise CommandError("the receipt did not appear")
