"""A user's event `feed`, and the `webhooks` that receive it. `service` also serves statements and takings."""
