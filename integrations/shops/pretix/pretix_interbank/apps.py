"""The plugin's entry in pretix's list of plugins."""

from pretix.base.plugins import PluginConfig

from pretix_interbank import PROVIDER, __version__


class InterbankApp(PluginConfig):
    """The Django application."""

    default = True
    name = "pretix_interbank"
    verbose_name = "Interbank"

    class PretixPluginMeta:
        """What pretix shows under *Settings*, *Plugins*."""

        name = "Interbank"
        author = "the Secure Distributed Payment Gateway project"
        description = "Accept payments from bank accounts through an Interbank payment gateway, and refund them."
        category = "PAYMENT"
        version = __version__
        compatibility = "pretix>=2026.10"
        settings_links = (
            (("Payment", "Interbank"), "control:event.settings.payment.provider", {"provider": PROVIDER}),
        )

    def ready(self) -> None:
        """Connect the signal receivers."""
        from pretix_interbank import signals  # noqa: F401, PLC0415 - the models are loaded only now
