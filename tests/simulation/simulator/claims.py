"""Banks that falsely claim, in a handshake, that the gateway has lost records (I36)."""

from interbank.v1 import bank_pb2 as pb
from nodes.core.history.hash_chain import PROOF_FIELDS, ChainHead
from nodes.core.models import AttemptKey
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.banks.head_proofs import HeadProofs
from nodes.gateway.batch import GatewayState
from nodes.wire.codec import head_to_proto, key_to_proto
from tests.simulation.simulator.network import BANKS
from tests.simulation.simulator.oracle import require
from tests.simulation.simulator.world import World

LIES = "a later head", "a posted payment", "a proof with another key", "an altered proof", "a repeated proof"


def claim_falsely(world: World, bank: str, lie: str) -> None:
    """Have a second process of ``bank`` tell one of the `LIES`. The gateway must refuse only that process."""
    if (gateway := world.gateway) is None:
        return
    world.trace("lie", bank, lie)
    divergence = gateway.divergence

    async def check(state: GatewayState) -> None:
        response = _make_up(lie, state.chain.head, gateway.engine.prove_head())
        had_doubts = divergence.may_lack_records(BANKS)
        refusal = await divergence.check(state, bank, Challenge(None, None), response)
        if not gateway.is_deposed:
            require(refusal, "I36 a bank that makes a false claim is refused", lie)
            is_affected = divergence.gateway_error or divergence.may_lack_records(BANKS) > had_doubts
            require(not is_affected, "I36 a false claim affects no other bank", lie)
            world.coverage.count("recovery: a false claim is refused")

    gateway.query(check, lambda _: None)


def _make_up(lie: str, head: ChainHead, genuine: bytes) -> pb.CompareHeadsResponse:
    if lie == "a posted payment":
        return pb.CompareHeadsResponse(posted=key_to_proto(AttemptKey(b"never requested!", "alice", 1)))
    later = ChainHead(head.number + 1, head.last_sequence, bytes(32))
    forged = HeadProofs(b"the bank's own key").issue(later)
    proofs = {
        "a later head": b"",
        "a proof with another key": forged,
        "an altered proof": forged[: PROOF_FIELDS.size] + genuine[PROOF_FIELDS.size :],
        "a repeated proof": genuine,
    }
    return pb.CompareHeadsResponse(peer_checkpoint=head_to_proto(later), proof=proofs[lie])
