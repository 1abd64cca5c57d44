"""What must hold in a simulated mesh, checked by somebody who sees everything."""

import hashlib
from collections import defaultdict

import numpy as np

from shoal.aggregation.rules.rule import Outcome
from shoal.aggregation.sums import step as sums
from shoal.aggregation.sums.messages import is_keys, parse_wide_message
from shoal.aggregation.sums.recovery import UnmaskedSum, print_of
from shoal.aggregation.sums.ring import QuantizedUpdate
from shoal.consensus.ledger.votes import Vote, VoteKind
from shoal.consensus.pbft.effects import Decided, Persist
from shoal.consensus.pbft.messages import Candidate, decode
from shoal.gossip.delta import Delta
from shoal.gossip.relay.delta_index import DeltaIndex
from shoal.node.member.voting import checkpoint_of
from shoal.node.network.link_messages import ConsensusMessages
from shoal.node.storage.certified_checkpoint import CertifiedCheckpoint


class Auditor:
    """first: the outcome of height 0."""

    def __init__(self, mesh, first):
        self._mesh, self._rule = mesh, mesh.rule()
        self.trace = hashlib.sha256()
        self.outcomes, self._cuts, self._records = {0: first}, {}, {}
        # The keys of the deltas in all cuts.
        self.included = set()
        self._deltas, self._numbers, self._votes, self._candidates = {}, {}, {}, {}
        # For secure aggregation: each member's update in each round; by the print of a share, the
        # mask key of its deal and which secret it is of; the secret that is told of each deal.
        self._said, self._shares, self._told = {}, {}, {}
        # The source of each restore that a ledger has decided, by its number.
        self.decided_restores = {}
        # By member: the heights at which a ledger had it suspended.
        self.suspended_at = defaultdict(set)

    @property
    def height(self):
        return len(self.outcomes) - 1

    @property
    def restored(self):
        return self.outcomes[self.height].conditions.restored

    def require(self, condition, what):
        """Not an assertion, which the member's own handlers could swallow."""
        if not condition:
            self._mesh.time.errors.append(AssertionError(what))
        return condition

    def stepped(self, process, event, effects):
        self.trace.update(f"{self._mesh.time.now} {type(event).__name__} {len(effects)}".encode())
        self._observe(process.replica.ledger)
        for effect in effects:
            if isinstance(effect, Decided) and (record := checkpoint_of(effect)):
                self._decided(CertifiedCheckpoint(record, b"", effect.certificate))
            elif isinstance(effect, Persist):
                self._attesting(process, effect.rows)

    def _observe(self, ledger):
        number, source = ledger.last_restore
        first = self.decided_restores.setdefault(number, source)
        self.require(first == source, "two restores with one number")
        for member in ledger.oversight.suspended:
            self.suspended_at[member].add(ledger.height)

    def _attesting(self, process, rows):
        for key, row in rows:
            if (
                key.startswith("attestor/vote/")
                and row
                and (found := self._candidates.get(row[:32]))
            ):
                members, listed = set(process.replica.ledger.contributors), found.conditions.members
                before = self.outcomes[max(0, found.height - 3)].conditions.members
                self.require(
                    members & before <= listed <= members,
                    "it attests conditions for other members than its ledger has",
                )

    def sent(self, process, message):
        if not isinstance(message, ConsensusMessages) or process.machine.odd == "forgets":
            return
        said = decode(message.messages[0])
        if isinstance(said, Candidate):
            self._candidates[said.record.digest] = CertifiedCheckpoint(said.record, b"", None)
        vote = getattr(said, "vote", said)
        if not isinstance(vote, Vote):
            return
        if process.replica.epochs.validators(vote.epoch).keys[vote.signer] != process.me:
            return
        family = "attestor" if vote.kind in (VoteKind.ATTEST, VoteKind.CANDIDATE) else "replica"
        row = f"{family}/vote/{vote.epoch}/{int(vote.kind)}/{vote.view}/{vote.sequence}"
        self.require(row in process.disk.rows, "a vote is sent before it is durable")
        first = self._votes.setdefault((process.me, row), vote.digest)
        self.require(first == vote.digest, "a double vote")

    def blamed(self, machine, reason):
        is_grave = reason in ("equivocation", "wrong-delta", "bad-signature")
        self.require(machine.odd or not is_grave, f"an honest member is blamed: {reason}")

    def stored(self, stored):
        if stored.delta_id not in self._deltas:
            delta = Delta.from_bytes(stored.blob, frame_bytes_max=1 << 20)
            self._deltas[stored.delta_id] = delta
            first = self._numbers.setdefault((stored.member, stored.sequence), stored.delta_id)
            is_odd = self._mesh.machines[stored.member].odd in ("forgets", "equivocates")
            self.require(first == stored.delta_id or is_odd, "two deltas with one number")
            if self._mesh.plan.masked and is_keys(delta.frame):
                self._keys(parse_wide_message(delta.frame, self._rule.schema, 0, is_sliced=True))

    def _keys(self, keys):
        self.require(keys.mask_key not in self._told, "a mask key is used twice")
        self._told[keys.mask_key] = set()
        for each in keys.dealt:
            self._shares[each.of_key] = keys.mask_key, "key"
            self._shares[each.of_seed] = keys.mask_key, "seed"
        for share in keys.revealed.values():
            deal, secret = self._shares[print_of(share)]
            self._told[deal].add(secret)
            self.require(len(self._told[deal]) == 1, "both secrets of a member are told")

    def said(self, member, height, residual):
        if self._mesh.plan.masked:
            self.require((member, height) not in self._said, "two updates under one mask")
            self._said[member, height] = sums.quantize(residual, self._rule.schema)

    def _decided(self, found):
        height = found.height
        first = self._records.setdefault(height, found.record.digest)
        self.require(first == found.record.digest, "two checkpoints of one height")
        if height in self.outcomes:
            return
        keys = {each.key for each in found.cut}
        self.require(keys.isdisjoint(self.included), "a delta counts twice")
        self.included |= keys
        self._cuts[height] = cut = [self._deltas[each.delta_id] for each in found.cut]
        before = self.outcomes[height - 1]
        is_new = all(each.header.height >= found.conditions.restored.height for each in cut)
        self.require(is_new, "a delta from before a restore counts")
        if found.conditions.restored != before.conditions.restored:
            self._restore(found)
            return
        earlier = {each: self._cuts[each] for each in self._rule.looks_back_to(height - 1)}
        base = DeltaIndex(self._mesh.id, before.settled)
        outcome = self._rule.apply_cut(base, before.anchor.copy(), cut, found.conditions, earlier)
        self.outcomes[height] = outcome
        self.require(outcome.root == found.record.anchor_root, "a wrong root is certified")
        self._applied(height, base)

    def _restore(self, found):
        self._mesh.counts["restores"] += 1
        conditions, before = found.conditions, self.outcomes[found.height - 1]
        number, height, own_height = conditions.restored
        is_decided = self.decided_restores.get(number) == height and own_height == found.height
        self.require(is_decided, "a restore that was not decided")
        self.require(number > before.conditions.restored.number, "a restore is undone")
        source = self.outcomes[height]
        self._mesh.counts["restores of trained weights"] += source.root != self.outcomes[0].root
        self.require(found.record.anchor_root == source.root, "a restore has another root")
        is_rewound = (conditions.tokens, conditions.rounds) == (
            source.conditions.tokens,
            source.conditions.rounds,
        )
        self.require(is_rewound, "a restore does not rewind the run")
        settled = before.settled.after((), conditions)
        self.outcomes[found.height] = Outcome(
            source.anchor, source.manifest, conditions, settled, False
        )

    def account_for_suspensions(self):
        for member, heights in self.suspended_at.items():
            self._mesh.counts["suspensions"] += 1
            # The very next checkpoint may have been attested before the suspension.
            barred = range(min(heights) + 2, max(heights) + 1)
            for height, cut in self._cuts.items():
                is_listed = member in self.outcomes[height].conditions.members
                assert not (is_listed and height in barred), "a suspended member is listed"
                own = (each.header.height for each in cut if each.header.sender == member)
                assert not any(each in barred for each in own), "a suspended member's delta counts"

    def _applied(self, height, base):
        if step := self.outcomes[height].step:
            self._summed(step, height - 2, base.conditions(height - 1).clip)

    def _summed(self, step, height, limits):
        self._mesh.counts["sums"] += 1
        size = len(self.outcomes[height - 1].settled.recent_conditions[-1].members)
        enough = max(3, size - (size - 1) // 3)
        self.require(len(step.members) >= enough, "a sum of too few members is opened")
        said = [self._said[each, height][:2] for each in step.members]
        total = QuantizedUpdate(*(np.sum(parts, axis=0) for parts in zip(*said, strict=True)))
        right = sums.step_of([UnmaskedSum(tuple(step.members), total)], limits, self._rule.schema)
        votes = 2 * total.levels.astype(int) - 3 * len(said)
        is_right = np.array_equal(step.votes, votes) and step.magnitudes == right.magnitudes
        self.require(is_right, "a sum is not what was said")

    def reached(self, process, found, outcome):
        self.require(outcome.anchor.root() == found.record.anchor_root, "a member has another root")
        knows = process.replica.epochs.last >= found.certificate.epoch
        self.require(knows, "a checkpoint is written whose signers are unknown")

    def account_for_deltas(self, process):
        """At the end, each has entered a cut or gone back into its residual."""
        for key in process.published:
            self.require(key in self.included or key in process.returned, "a delta is lost")
        self.require(self.included.isdisjoint(process.returned), "a delta came back, and counts")
