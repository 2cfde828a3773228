"""A web shop with purchases, refunds and a subscription, which never sees a customer's password. Copy it freely.

    pip install fastapi httpx jinja2 standardwebhooks uvicorn
    python shop.py

It reads these environment variables:

    API_URL, API_CA   the URL of the HTTP API, such as https://localhost:5443, and the path of its CA certificate
    API_KEY           a key with the scopes requests, refunds and charge
    WEBHOOK_SECRET    the secret of a webhook endpoint for SHOP_URL/webhooks
    SHOP_URL          one of the merchant's registered origins, such as http://127.0.0.1:8000
    SHOP_ACCOUNT      the account that is paid, such as shop@HDFC
    STAFF_TOKEN       a long random string; the staff page is at SHOP_URL/staff/STAFF_TOKEN
    SHOP_DATABASE     the SQLite file; shop.db by default

It follows three rules:

1. Store each order before you call the API, and derive the idempotency key from the order's random ID.
2. An error is not a decline. Leave the order unchanged, and repeat the call later with the same key.
3. Trust only the API to tell you that an order is paid. When the customer returns or a webhook arrives, ask it.
"""

import logging
import os
import secrets
import sqlite3
import ssl
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from datetime import datetime
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import httpx
import jinja2
import uvicorn
from fastapi import APIRouter, Depends, FastAPI, HTTPException, Path, Request
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import HTMLResponse, RedirectResponse, Response
from standardwebhooks import Webhook, WebhookVerificationError

SHOP_URL, ACCOUNT, STAFF_TOKEN = os.environ["SHOP_URL"], os.environ["SHOP_ACCOUNT"], os.environ["STAFF_TOKEN"]
PRODUCTS = {  # the name, the price in paise, and whether it is due every month
    "tea": ("Darjeeling, 250 g", 49_900, False),
    "pot": ("Cast-iron teapot", 249_900, False),
    "club": ("Tea club", 19_900, True),
}

app = FastAPI(openapi_url=None)
webhook = Webhook(os.environ["WEBHOOK_SECRET"])
api = httpx.Client(
    base_url=f"{os.environ['API_URL']}/v1",
    headers={"Authorization": f"Bearer {os.environ['API_KEY']}"},
    verify=ssl.create_default_context(cafile=os.environ["API_CA"]),
    timeout=10,
)

# -- orders ---------------------------------------------------------------------


def sql(statement: str, *values: object) -> list[sqlite3.Row]:
    """Run and commit one statement."""
    with closing(sqlite3.connect(os.environ.get("SHOP_DATABASE", "shop.db"), isolation_level=None)) as database:
        database.row_factory = sqlite3.Row
        return database.execute(statement, values).fetchall()


# A purchase is open, and then paid, cancelled or expired. A paid subscription is active, until revoked.
sql("""CREATE TABLE IF NOT EXISTS orders (
    id PRIMARY KEY, name, price, is_monthly, status DEFAULT 'open', request_id, url, mandate_id)""")
# Orders in an older database asked for calendar months. A repeated request must ask for the same period.
if not sql("SELECT 1 FROM pragma_table_info('orders') WHERE name = 'period'"):
    sql("ALTER TABLE orders ADD COLUMN period DEFAULT 'month'")
if not sql("SELECT 1 FROM pragma_table_info('orders') WHERE name = 'customer'"):
    sql("ALTER TABLE orders ADD COLUMN customer")
# Each attempt at a refund or at a month's charge. Its outcome is unknown, committed or declined.
sql("""CREATE TABLE IF NOT EXISTS attempts (
    key PRIMARY KEY, order_id, purpose, outcome DEFAULT 'unknown', reason)""")


def load(order_id: str) -> sqlite3.Row:
    """Return an order, or end the request with 404."""
    if not (orders := sql("SELECT * FROM orders WHERE id = ?", order_id)):
        raise HTTPException(404)
    return orders[0]


def create_request(order: sqlite3.Row) -> None:
    """Create the payment request for an order's price or mandate. Repeated calls return the same request."""
    price = str(order["price"])
    mandate = {"per_charge_minor": price, "per_period_minor": price, "period": order["period"]}
    body = {
        "payee_account": ACCOUNT,
        "currency": "INR",
        "description": order["name"],
        "return_url": f"{SHOP_URL}/orders/{order['id']}",
        "metadata": {"order": order["id"]},
        **({"mandate": mandate} if order["is_monthly"] else {"amount_minor": price}),
    }
    response = api.post("/payment_requests", json=body, headers={"Idempotency-Key": f"order/{order['id']}"})
    request = response.raise_for_status().json()
    sql(
        "UPDATE orders SET request_id = ?, url = ? WHERE id = ?",
        request["transaction_id"],
        request["url"],
        order["id"],
    )


def refresh(order_id: str) -> None:
    """Update an order's status from the API. This is the only function that changes the status."""
    order = load(order_id)
    if not order["request_id"]:
        create_request(order)
    elif order["status"] == "open":
        request = api.get(f"/payment_requests/{order['request_id']}").raise_for_status().json()
        status = "active" if request["mandate_id"] else request["status"]
        # Only one of several concurrent calls can match status = 'open'. Ship the goods in that call.
        update = "UPDATE orders SET status = ?, mandate_id = ? WHERE id = ? AND status = 'open'"
        sql(update, status, request["mandate_id"], order_id)
    if (order := load(order_id))["status"] == "active":
        mandate = api.get(f"/mandates/{order['mandate_id']}").raise_for_status().json()
        sql("UPDATE orders SET status = ? WHERE id = ? AND status = 'active'", mandate["status"], order_id)


def move_money(order: sqlite3.Row, purpose: str) -> None:
    """Refund an order or charge its subscription, at most once for each ``purpose``.

    ``purpose`` is "refund", or the month in which the period to charge begins, such as "2027-01".
    """
    # A decline is final for its idempotency key, so only a decline makes the next attempt use a new key.
    query = "SELECT 1 FROM attempts WHERE order_id = ? AND purpose = ? AND outcome = 'declined'"
    key = f"order/{order['id']}/{purpose}/{len(sql(query, order['id'], purpose))}"
    sql("INSERT OR IGNORE INTO attempts (key, order_id, purpose) VALUES (?, ?, ?)", key, order["id"], purpose)
    if purpose == "refund":
        path, body = "/refunds", {"request_id": order["request_id"]}
    else:
        memo = f"{order['name']}, {purpose}"
        path, body = (
            "/payments",
            {"mandate": order["mandate_id"], "amount_minor": str(order["price"]), "memo": memo},
        )
    response = api.post(path, json=body, headers={"Idempotency-Key": key})
    payment = response.json()["payment"] if response.status_code == 402 else response.raise_for_status().json()
    sql("UPDATE attempts SET outcome = ?, reason = ? WHERE key = ?", payment["outcome"], payment["reason"], key)


@contextmanager
def noting_errors(errors: list[str]) -> Iterator[None]:
    """Log a failed API call and append it to ``errors``, and then continue after the block."""
    try:
        yield
    except httpx.HTTPError as error:
        errors.append(error.response.text if isinstance(error, httpx.HTTPStatusError) else repr(error))
        logging.error("a call of the payment API failed: %s", errors[-1])


# -- for customers --------------------------------------------------------------


@app.middleware("http")
async def identify_customer(request: Request, proceed: Callable[[Request], Awaitable[Response]]) -> Response:
    """Give each browser a random ID in a cookie. A real shop would use its own sessions or logins."""
    request.state.customer = request.cookies.get("customer") or secrets.token_hex(16)
    response = await proceed(request)
    # A request from another site may come without the cookie, and must not replace it.
    if request.method == "GET" and request.url.path == "/":
        is_https = request.url.scheme == "https"
        response.set_cookie("customer", request.state.customer, 365 * 86_400, secure=is_https, httponly=True)
    return response


def is_own(request: Request, order_id: str) -> bool:
    """Return whether this browser placed an order. Orders in an older database belong to no particular browser."""
    return load(order_id)["customer"] in (request.state.customer, None)


@app.get("/")
def show_products() -> Response:
    """Show the products. Each button contains a new order ID, so a double click places only one order."""
    return render("products", products=PRODUCTS, new_id=lambda: secrets.token_hex(16))


@app.post("/orders/{order_id}")
def place_order(
    request: Request, order_id: Annotated[str, Path(pattern="^[0-9a-f]{32}$")], product: str
) -> Response:
    """Store the order, and send the customer to the approval page."""
    if product not in PRODUCTS:
        raise HTTPException(404)
    sql(
        "INSERT OR IGNORE INTO orders (id, name, price, is_monthly, period, customer) VALUES (?, ?, ?, ?, ?, ?)",
        order_id,
        *PRODUCTS[product],
        "anchored_month",
        request.state.customer,
    )
    if not is_own(request, order_id):
        raise HTTPException(404)
    with noting_errors([]):
        refresh(order_id)
    return RedirectResponse(load(order_id)["url"] or f"/orders/{order_id}", 303)


@app.get("/orders/{order_id}")
def show_order(request: Request, order_id: str) -> Response:
    """Show an order to the browser that placed it.

    This is the return URL, which anyone who has the open payment link can see. It ignores the parameter
    `payment_request`, which anyone can forge.
    """
    with noting_errors(errors := list[str]()):
        refresh(order_id)
    return render("order", errors, order=load(order_id)) if is_own(request, order_id) else render("other_browser")


@app.post("/orders/{order_id}/cancel")
def cancel_subscription(request: Request, order_id: str) -> Response:
    """Revoke the mandate. If the customer revokes it elsewhere instead, the shop receives a webhook."""
    if not is_own(request, order_id):
        raise HTTPException(404)
    with noting_errors(errors := list[str]()):
        if mandate_id := load(order_id)["mandate_id"]:
            api.post(f"/mandates/{mandate_id}/revoke").raise_for_status()
    return (
        render("order", errors, order=load(order_id)) if errors else RedirectResponse(f"/orders/{order_id}", 303)
    )


@app.post("/webhooks")
async def receive_event(request: Request) -> None:
    """Update an order even if its customer never returns. Duplicate and out-of-order events are harmless."""
    try:
        event = webhook.verify(await request.body(), dict(request.headers))
    except WebhookVerificationError, ValueError:
        raise HTTPException(400) from None
    if event["type"].startswith(("payment_request.", "mandate.")):
        for order in sql("SELECT id FROM orders WHERE id = ?", event["data"]["metadata"].get("order")):
            await run_in_threadpool(refresh, order["id"])  # after an error, the event is sent again
    elif event["type"] == "history.truncated":  # The goods may have been shipped, so a person must decide.
        logging.error(
            "payments after %s may have been undone: check those orders", event["data"]["history_ends_at"]
        )


# -- for the staff --------------------------------------------------------------


def require_staff(token: str) -> None:
    """Check the staff token.

    Replace this function with your own staff login. Unlike a cookie, a token in the URL is not sent along with a
    form from another site.
    """
    if not secrets.compare_digest(token.encode(), STAFF_TOKEN.encode()):
        raise HTTPException(404)


staff = APIRouter(prefix="/staff/{token}", dependencies=[Depends(require_staff)])


@staff.get("")
def show_orders() -> Response:
    """List the latest orders from the shop's database."""
    return render_orders([])


@staff.post("/refund/{order_id}")
def refund_order(order_id: str) -> Response:
    """Refund a purchase in full."""
    if (order := load(order_id))["status"] != "paid":
        raise HTTPException(409, "only a paid purchase can be refunded")
    with noting_errors(errors := list[str]()):
        move_money(order, "refund")
    return render_orders(errors) if errors else RedirectResponse(f"/staff/{STAFF_TOKEN}", 303)


@staff.post("/charge")
def charge_what_is_due() -> Response:
    """Retry attempts with unknown outcomes, and charge each subscription for its current period. Call it daily."""
    errors: list[str] = []
    for attempt in sql("SELECT * FROM attempts WHERE outcome = 'unknown'"):
        with noting_errors(errors):
            move_money(load(attempt["order_id"]), attempt["purpose"])
    for row in sql("SELECT id FROM orders WHERE status IN ('open', 'active')"):
        with noting_errors(errors):
            refresh(row["id"])
            if (order := load(row["id"]))["status"] == "active":
                mandate = api.get(f"/mandates/{order['mandate_id']}").raise_for_status().json()
                start = datetime.fromisoformat(mandate["period_starts_at"])
                move_money(order, f"{start.astimezone(ZoneInfo(mandate['terms']['time_zone'])):%Y-%m}")
    return render_orders(errors) if errors else RedirectResponse(f"/staff/{STAFF_TOKEN}", 303)


app.include_router(staff)

# -- pages ----------------------------------------------------------------------

PAGES = {
    "base": """<!doctype html><html lang="en"><title>Example Shop</title>
<meta name="viewport" content="width=device-width, initial-scale=1"><link rel="icon" href="data:,">
<style>
  :root { color-scheme: light dark; background: Canvas; font: 1rem/1.5 system-ui, sans-serif }
  body { max-width: 30rem; margin: 0 auto; padding: 1.25rem }
  header a { color: inherit; font-weight: 700; text-decoration: none }
  section { margin: 1rem 0; padding: 1rem; border: 1px solid #8886; border-radius: .75rem }
  h2 { display: flex; justify-content: space-between; gap: 1rem; margin: 0; font-size: 1.1rem }
  p { margin: .25rem 0; overflow-wrap: anywhere }
  [role=alert] { margin-top: 1rem; padding: .75rem; border-radius: .5rem; background: #f903 }
  button, .button { display: block; box-sizing: border-box; width: 100%; margin-top: .75rem; padding: .7rem;
    border: 0; border-radius: .5rem; background: #1d6b45; color: #fff; font: inherit; font-weight: 600;
    text-align: center; text-decoration: none; cursor: pointer }
</style>
{% macro button(action, label) %}<form method="post" action="{{ action }}"><button>{{ label }}</button></form>
{% endmacro %}
{% macro heading(name, price) %}<h2>{{ name }} <span>₹{{ "{:,.2f}".format(price / 100) }}</span></h2>{% endmacro %}
{% macro history(order) %}{% for each in attempts(order.id) %}
  <p>{{ "Refund" if each.purpose == "refund" else "Charge for " ~ each.purpose }}: {{ each.outcome }}
  {%- if each.reason %} ({{ each.reason|replace("_", " ") }}){% endif %}</p>
{% endfor %}{% endmacro %}
<header><a href="/">Example Shop</a></header>
<main>
{% if errors %}<p role="alert">The payment service has a problem. It is safe to try again.</p>{% endif %}
{% block main %}{% endblock %}
</main></html>""",
    "products": """{% extends "base" %}{% block main %}<h1>Tea, and what goes with it</h1>
{% for product, (name, price, is_monthly) in products.items() %}<section>{{ heading(name, price) }}
  {% if is_monthly %}<p>A new tea every month, until you cancel.</p>{% endif %}
  {{ button("/orders/" ~ new_id() ~ "?product=" ~ product, "Subscribe" if is_monthly else "Buy") }}
</section>{% endfor %}{% endblock %}""",
    "order": """{% extends "base" %}{% block main %}
<h1>{{ {"open": "Waiting for your payment", "paid": "Thank you for your order", "active": "You are subscribed",
  "revoked": "Your subscription has ended"}.get(order.status, "This order was not paid") }}</h1>
<section>{{ heading(order.name, order.price) }}<p>Status: {{ order.status }}</p>{{ history(order) }}
  {% if order.status == "open" %}<a class="button" href="{{ order.url or '/orders/' ~ order.id }}">Continue</a>
  {% elif order.status == "active" %}{{ button("/orders/" ~ order.id ~ "/cancel", "Cancel the subscription") }}
  {% endif %}
</section><p>Keep the address of this page to see your order again in this browser.</p>{% endblock %}""",
    "other_browser": """{% extends "base" %}{% block main %}<h1>Continue where you placed your order</h1>
<p>We show an order only in the browser that placed it. If you have paid, do not pay again.</p>{% endblock %}""",
    "staff": """{% extends "base" %}{% block main %}<h1>Orders</h1>
{% for error in errors %}<p>{{ error }}</p>{% endfor %}
{{ button(url ~ "/charge", "Charge what is due") }}
{% for order in orders %}<section>{{ heading(order.name, order.price) }}
  <p>{{ order.id[:8] }}: {{ order.status }}</p>{{ history(order) }}
  {% if order.status == "paid" and "committed" not in attempts(order.id)|map(attribute="outcome") %}
  {{ button(url ~ "/refund/" ~ order.id, "Refund") }}{% endif %}
</section>{% endfor %}{% endblock %}""",
}
templates = jinja2.Environment(loader=jinja2.DictLoader(PAGES), autoescape=True)
templates.globals["attempts"] = lambda order_id: sql("SELECT * FROM attempts WHERE order_id = ?", order_id)


def render(page: str, errors: list[str] | None = None, **values: Any) -> Response:
    """Render a page. Its URL is a secret, so the browser is told not to send it in a Referer header."""
    headers = {"Cache-Control": "no-store", "Referrer-Policy": "no-referrer", "X-Frame-Options": "DENY"}
    return HTMLResponse(
        templates.get_template(page).render(values, errors=errors), 503 if errors else 200, headers
    )


def render_orders(errors: list[str]) -> Response:
    """Return the staff's page."""
    orders = sql("SELECT * FROM orders ORDER BY rowid DESC LIMIT 100")
    return render("staff", errors, orders=orders, url=f"/staff/{STAFF_TOKEN}")


if __name__ == "__main__":
    # An access log would record the staff token.
    uvicorn.run(app, host=httpx.URL(SHOP_URL).host, port=httpx.URL(SHOP_URL).port or 80, access_log=False)
