"""CertificateService, which renews a process's certificate and distributes the signed revocation list."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Protocol

import grpc

from interbank.names import Identity, PeerKind
from interbank.resolver import Target, resolve
from interbank.tls import NO_REVOCATIONS, CertificateError, Tls, dial
from interbank.v1 import certificate_pb2 as pb
from interbank.v1 import certificate_pb2_grpc
from nodes.common.errors import ConfigError
from nodes.common.polling import until_tick_s
from nodes.rpc.channels import guard_channel
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, RpcError
from nodes.security.certificate_store import CertificateStore, StoreConflict
from nodes.security.proofs import prove

_EXCHANGE_INTERVAL_S = 5.0
_EXCHANGE_TIMEOUT_S = 5.0
"""This does not grow with the payment timeout, because an unreachable replica delays the next exchange."""

type _Stub = certificate_pb2_grpc.CertificateServiceAsyncStub


class TlsServer(Protocol):
    """A server whose certificate and revocations come from ``store``."""

    tls: Tls
    store: CertificateStore

    def reload_tls(self) -> None:
        """Reload the certificate and the revocations from the store, and apply them. Raises `ConfigError`."""


class CertificateService(certificate_pb2_grpc.CertificateServiceServicer):
    """The certificate service of one process.

    Its methods do not use the gRPC context, so an HTTP server can call them too.
    """

    def __init__(self, server: TlsServer) -> None:
        self._server = server

    async def GetCertificate(
        self, request: pb.GetCertificateRequest, context: object
    ) -> pb.GetCertificateResponse:
        """Return the certificate in use, and the signed revocation lists."""
        return pb.GetCertificateResponse(
            certificate=self._server.tls.certificate_pem, revocation_lists=self._lists()
        )

    async def UpdateRevocations(
        self, request: pb.UpdateRevocationsRequest, context: object
    ) -> pb.UpdateRevocationsResponse:
        """Store and apply a revocation list that is newer than the current one."""
        self._accept(request.revocation_list)
        return pb.UpdateRevocationsResponse()

    async def CreateSigningRequest(
        self, request: pb.CreateSigningRequestRequest, context: object
    ) -> pb.CreateSigningRequestResponse:
        """Return a certificate signing request for a new key, with a proof that is signed by the current key."""
        with _as_rpc_errors():
            signing_request = self._server.store.create_request(self._server.tls)
        proof = prove(self._server.tls, signing_request)
        return pb.CreateSigningRequestResponse(signing_request=signing_request, proof=proof)

    async def InstallCertificate(
        self, request: pb.InstallCertificateRequest, context: object
    ) -> pb.InstallCertificateResponse:
        """Store the certificate for the new key, and start presenting it."""
        with _as_rpc_errors():
            self._server.store.install(self._server.tls, request.certificate)
            self._server.reload_tls()
        return pb.InstallCertificateResponse()

    async def exchange_revocations(self, list_gateways: Callable[[], Iterable[str]]) -> None:
        """Periodically exchange revocation lists with the gateway's replicas, until cancelled.

        ``list_gateways`` returns the addresses of the replicas. Every process does this, and the newer list is
        copied in whichever direction is needed. A revocation therefore also reaches a process that was down when
        it was issued.
        """

        def locate() -> dict[str, Target]:
            addresses = list_gateways() if self._server.store.folder else ()
            return {address: resolve(address) for address in addresses if address}

        while True:
            tls, targets = self._server.tls, locate()
            # The channels stay open until an exchange fails, because a handshake costs far more than an exchange.
            async with AsyncExitStack() as channels:
                stubs = [await self._connect(address, channels) for address in targets]
                is_working = True
                while is_working and (self._server.tls, locate()) == (tls, targets):
                    is_working = all(await asyncio.gather(*map(self._exchange, stubs)))
                    await asyncio.sleep(until_tick_s(_EXCHANGE_INTERVAL_S))

    async def _connect(self, address: str, channels: AsyncExitStack) -> _Stub:
        # With an outdated list, this process would require a name that the gateway's certificate no longer has.
        # It need not know who answers, because lists are signed.
        tls = replace(self._server.tls, revoked=NO_REVOCATIONS)
        gateway = Identity(tls.identity.cluster, PeerKind.GATEWAY)
        channel = await channels.enter_async_context(dial(address, tls, gateway, is_polling=True))
        return certificate_pb2_grpc.CertificateServiceStub(guard_channel(channel, gateway))

    async def _exchange(self, stub: _Stub) -> bool:
        """Return whether the exchange was completed."""
        try:
            theirs = await stub.GetCertificate(
                pb.GetCertificateRequest(), timeout=_EXCHANGE_TIMEOUT_S, wait_for_ready=True
            )
            for newest in theirs.revocation_lists[:1]:
                with suppress(RpcError):  # ours is newer
                    self._accept(newest)
            if (ours := self._lists()) and ours[0] not in theirs.revocation_lists:
                update = pb.UpdateRevocationsRequest(revocation_list=ours[0])
                await stub.UpdateRevocations(update, timeout=_EXCHANGE_TIMEOUT_S)
        except grpc.aio.AioRpcError, ConnectionError, RpcError:
            return False
        return True

    def _lists(self) -> list[bytes]:
        with _as_rpc_errors():
            return [each.pem for each in self._server.store.signed_lists(self._server.tls)]

    def _accept(self, pem: bytes) -> None:
        with _as_rpc_errors():
            self._server.store.accept_list(self._server.tls, pem)
            self._server.reload_tls()


@contextmanager
def _as_rpc_errors() -> Iterator[None]:
    try:
        yield
    except (StoreConflict, CertificateError, ConfigError, OSError) as error:
        raise FailedPrecondition(str(error)) from error
    except ValueError as error:
        raise InvalidArgument(str(error)) from error
