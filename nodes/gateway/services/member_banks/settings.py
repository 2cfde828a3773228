"""Applies the settings of cluster.yaml to the registry: the banks, the login providers, and the safeguards."""

import hmac

from msgspec.structs import replace

from interbank.money import fold_currency
from interbank.names import is_bank_name
from interbank.v1 import admin_pb2 as pb
from nodes.core.users.banks import Bank, describe_banks, describe_providers
from nodes.core.users.providers import STAFF, Provider, is_url
from nodes.core.users.registry import RegistryError
from nodes.core.users.registry_log import APPLY_REASON, RegistryChange
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import KEY_RULE, check_field, is_key, parse_actor
from nodes.gateway.registry.live import describe_mail, describe_second_approver, secret_note, start_note
from nodes.gateway.registry.queries import query_registry, require_applicable, write_note
from nodes.gateway.services.member_banks.codec import banks_from_proto, provider_from_proto, providers_from_proto
from nodes.rpc.context import current_caller
from nodes.security.provider_check import REDIRECT_URIS_MAX, check_provider
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import USERS_NOTE, RegistryWrites


class Settings:
    """Carries out the RPCs of admin.proto that concern cluster.yaml."""

    def __init__(self, engine: PaymentEngine, access: Access) -> None:
        self._engine = engine
        self._access = access
        self._registry = access.registry

    async def apply(self, request: pb.ApplyBanksRequest) -> pb.ApplyBanksResponse:
        """Replace the list of admitted banks, and put the applied configuration into effect."""
        caller, actor, registry = current_caller(), parse_actor(request.actor), self._registry
        declared = banks_from_proto(request.banks)
        providers = providers_from_proto(request.providers, declared)
        check_field("start_id", is_key(request.start_id), KEY_RULE)

        async def apply(state: GatewayState) -> pb.ApplyBanksResponse:
            await require_applicable(self._registry, self._access.currency, state, fold_currency(request.currency))
            digest = await state.store.registry.note(USERS_NOTE)
            response = pb.ApplyBanksResponse(
                users_digest=digest if digest.isalnum() else "", retired_banks=registry.retired
            )
            for name in sorted(declared.keys() & registry.retired):  # An old file must not prevent a start.
                del declared[name]
                providers.pop(name, None)
                response.notes.append(
                    f"{name} was retired, and its name cannot be used again: choose another name, or run"
                    f" `cluster retire {name} --reason WHY` to update cluster.yaml"
                )
            if request.keep_bank_addresses:
                for name in declared.keys() & registry.banks.keys():
                    declared[name] = replace(declared[name], addresses=registry.banks[name].addresses)
            banks = declared | await self._banks_to_keep(state, declared, response)
            descriptions = describe_banks(registry.banks, banks)
            provider_changes = await self._describe_secrets(state, request, providers)
            provider_changes |= describe_providers(registry.providers, providers)
            for name, text in provider_changes.items():
                descriptions[name] = f"{descriptions[name]}, {text}" if name in descriptions else text
            response.changes.extend(
                pb.AppliedChange(name=name, description=text) for name, text in descriptions.items()
            )
            is_required = (
                request.second_approver if request.HasField("second_approver") else registry.second_approver
            )
            response.second_approver = is_required
            if is_required != registry.second_approver:
                response.changes.add(
                    name="second approver", description=describe_second_approver(is_required=is_required)
                )
            trusts_addresses = await self._plan_mail(state, request, response)
            if request.dry_run:
                response.notes.extend(warning.text for warning in self._access.opener.warnings())
                response.accounts_opening = self._access.opener.remaining
                return response
            if not (registry.currency or response.users_digest):
                raise RegistryError(
                    "the gateway has no users yet: run `cluster apply` in a directory that contains users.json"
                )
            secrets = dict.fromkeys(map(secret_note, registry.providers.values()), "")
            secrets |= {
                secret_note(providers[each.name]): each.client_secret
                for each in request.providers
                if each.name in providers
            }
            if secrets:
                await state.store.commit(GatewayChanges(registry=RegistryWrites(notes=secrets)))
            if response.changes or not registry.currency:
                ordered = tuple(bank for _, bank in sorted(banks.items()))
                change = RegistryChange(
                    0,
                    actor,
                    APPLY_REASON,
                    0,
                    banks=ordered,
                    currency=self._access.currency,
                    providers=(*providers.values(),),
                    second_approver=is_required,
                    retired=registry.retired,
                    trusts_addresses=trusts_addresses,
                )
                await registry.commit_banks(state, caller, change, descriptions)
            if request.start_id:
                await write_note(state, start_note(request.start_id), "applied")
            await self._access.put_into_force(state)
            return response

        return await query_registry(self._engine, apply)

    async def _plan_mail(
        self, state: GatewayState, request: pb.ApplyBanksRequest, response: pb.ApplyBanksResponse
    ) -> bool:
        """Return whether the members' addresses are credentials after an apply, and say so in ``response``."""
        registry = self._registry
        is_on = registry.has_mail or (registry.has_mail_server and request.trust_addresses)
        if is_on != registry.trusts_addresses:
            response.changes.add(name="mail", description=describe_mail(is_on=is_on))
        if registry.has_mail_server and not is_on:
            response.untrusted_addresses = await state.store.registry.count_addresses()
        return is_on

    async def _describe_secrets(
        self, state: GatewayState, request: pb.ApplyBanksRequest, providers: dict[str, Provider]
    ) -> dict[str, str]:
        """Describe each provider whose client secret would change, which its record does not show."""
        descriptions = {}
        for declared in request.providers:
            if provider := providers.get(declared.name):
                secret = await state.store.registry.note(secret_note(provider))
                if not hmac.compare_digest(secret, declared.client_secret):
                    descriptions[declared.name] = "client secret of the login provider changed"
        return descriptions

    async def _banks_to_keep(
        self, state: GatewayState, declared: dict[str, Bank], response: pb.ApplyBanksResponse
    ) -> dict[str, Bank]:
        """Return the banks that are no longer declared but cannot be removed, and add a note for each."""
        missing = {name: bank for name, bank in self._registry.banks.items() if name not in declared}
        paid = await state.store.banks_with_payments(missing)
        busy = {name for name, is_connected in state.coordinator.connected.items() if is_connected}
        busy.update(bank for pending in state.coordinator.in_flight.values() for bank in pending.banks)
        kept = {name: bank for name, bank in missing.items() if name in paid or name in busy}
        for name in kept:
            cause = (
                f"it has taken part in payments; add it to cluster.yaml again, and run `cluster retire {name}`"
                if name in paid
                else "it is still running; stop it before you remove it"
            )
            response.notes.append(f"{name} is not in cluster.yaml, but stays admitted: {cause}")
        taken = {bank.iban for bank in declared.values()}  # An IBAN must name only one bank.
        return {
            name: replace(bank, iban="", account_holder="") if bank.iban in taken else bank
            for name, bank in kept.items()
        }

    async def check_provider(self, request: pb.CheckProviderRequest) -> pb.CheckProviderResponse:
        """Test a login provider's settings from this host, and report whether they are the ones in use."""
        declared, uris = request.provider, list(request.redirect_uris)
        check_field(
            "provider.name",
            declared.name == STAFF or is_bank_name(declared.name),
            f"must be the name of a bank, or {STAFF}",
        )
        provider = provider_from_proto(declared)
        are_valid = len(uris) <= REDIRECT_URIS_MAX and all(map(is_url, uris))
        check_field("redirect_uris", are_valid, f"must be a list of at most {REDIRECT_URIS_MAX} HTTP URLs")
        findings = await check_provider(provider, declared.client_secret, uris, self._access.oidc.proxy)
        secret = await query_registry(self._engine, lambda state: state.store.registry.note(secret_note(provider)))
        is_same_secret = hmac.compare_digest(secret, declared.client_secret)
        return pb.CheckProviderResponse(
            findings=[pb.ProviderFinding(**finding._asdict()) for finding in findings],
            is_applied=self._registry.providers.get(provider.name) == provider and is_same_secret,
        )
