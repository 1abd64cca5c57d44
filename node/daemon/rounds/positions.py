"""Tells a user program where its starting weights are in the run, and who takes part."""

from collections import Counter

from shoal.aggregation.rules.exact import ExactTally, trainers
from shoal.aggregation.rules.exact_senders import ExactSender
from shoal.aggregation.rules.rule import Sender
from shoal.gossip.conditions import Conditions
from shoal.node.daemon.node_state import NodeState
from shoal.node.identity.identity import short
from shoal.training.rounds import RunPosition


class Positions:
    """Create it before the node's first round."""

    def __init__(self, state: NodeState, sender: Sender) -> None:
        self._state, self._sender = state, sender
        # Orders are numbered on from the node's deltas, some of which only held keys.
        self._first_order, self._keys = state.facts.sequence, sender.keys_made

    def now(self, accounted: int) -> RunPosition:
        """Return the position of the live anchor with this node's orders up to `accounted`.

        Runs on the model's thread, so that it matches the weights.
        """
        model, sender = self._state.model, self._sender
        if isinstance(model.tally, ExactTally) and isinstance(sender, ExactSender):
            conditions, done = model.tally.conditions, model.tally.rounds_applied
            is_ahead = sender.is_ahead
        else:
            conditions, done = model.conditions, max(accounted, self._first_order) - self._keys
            is_ahead = False
        names = self._names(conditions)
        return RunPosition(
            round=done + 1,
            rounds=model.mesh_now.rounds or None,
            is_ahead=is_ahead,
            height=conditions.height,
            restores=conditions.restored.number,
            restored_height=conditions.restored.source,
            site=names[self._state.node_id],
            sites=[*names.values()],
        )

    def _names(self, conditions: Conditions) -> dict[bytes, str]:
        """Return a unique name for each member, in an order that all of them agree on."""
        state = self._state
        if not (names := state.agreed_names):
            members = trainers(conditions) | {state.node_id}
            initial = [each.node_id for each in state.genesis.initial_members]
            known = state.names | {state.node_id: state.settings.node.name}
            order = (each for each in [*initial, *sorted(members)] if each in members)
            names = {each: known.get(each) or short(each) for each in order}
        counts = Counter(names.values())
        return {
            member: name if counts[name] == 1 else f"{name} ({short(member)})"
            for member, name in names.items()
        }
