"""What a withdrawal or a departure changes about a release, and what no other member can do."""

import json
import os

import pytest

from shoal.jobs.core.records import Entrust, Resign, Share, Withdraw
from shoal.jobs.releases.damage import REREAD_S, Inspector
from shoal.jobs.releases.host import _news
from shoal.jobs.releases.release import BLOCKED, Release
from shoal.jobs.releases.sharing import readers
from shoal.node.common.errors import PeerError
from shoal.node.storage.releases import LISTING, file_facts, is_sound
from shoal.node.verify.formats import Refused
from shoal.node.verify.release import (
    HISTORY,
    history_bytes,
    is_later,
    parse_history,
    with_withdrawals,
)
from shoal.serving.answers import Origin
from shoal.serving.errors import RequestError
from shoal.serving.release_watcher import Withdrawals
from tests.jobs.made_up import IDS, NAMES, after, record, started
from tests.jobs.test_releases import Name, model


class Mesh(Name):
    """A name whose models have jobs, in a mesh that members can leave."""

    def __init__(self):
        super().__init__()
        self.jobs, self.departed = {}, set()

    def at(self, site=0):
        return Release("triage", [*self.records], IDS[site], {**self.jobs}, {*self.departed})

    def train(self, *sites, parent=None):
        asked = {IDS[each]: NAMES[each] for each in (0, *sites)}
        fields = {"name": f"job{len(self.jobs)}", "parent": parent and parent["job"]}
        job = started(*sites, sites=asked, minimum=1, **fields)
        self.jobs[job.id] = job
        return model(len(self.jobs), sites, job=job.id)

    def say(self, site, body, of):
        self.jobs[of["job"]] = after(self.jobs[of["job"]], site, body)

    def share(self, author, site, of, agrees=True):
        body = Share(name="triage", root=of["root"], site=IDS[site], agrees=agrees)
        self.records.append(record(author, body, None, len(self.records) + 1))

    def entrust(self, site, of, *witnesses):
        named = {IDS[each]: NAMES[each] for each in witnesses}
        body = Entrust(name="triage", job=of["job"], witnesses=named)
        self.records.append(record(site, body, None, len(self.records) + 1))
        return self.records[-1].to_json()

    def readers(self, at=-1):
        release = self.at()
        return sorted(map(IDS.index, readers(release, release.history[at])))


@pytest.fixture
def mesh():
    return Mesh()


@pytest.fixture
def models(mesh):
    """Three versions, of which the second has site 2, and the third continues that."""
    first = mesh.train(0, 1)
    second = mesh.train(0, 1, 2, parent=first)
    found = [first, second, mesh.train(0, 1, parent=second)]
    for each in found:
        mesh.sign(mesh.step(each), 0, 1, 2)
    return found


def withdrawn(history):
    return [each.withdrawn_by for each in history]


def test_a_withdrawal_covers_the_descendants_and_a_follower_can_check_that(mesh, models):
    before = mesh.at().history
    mesh.say(2, Withdraw(), models[1])
    history = parse_history(history_bytes(mesh.at().history))
    assert withdrawn(history) == [[], ["site2"], ["site2"]]
    assert mesh.at().previous().version == 1 and mesh.readers() == []
    assert withdrawn(with_withdrawals(before, history)) == withdrawn(history)
    assert "taken its data back" in mesh.at().obstacle(mesh.sign(mesh.step(models[1]), 1))


def test_nobody_withdraws_a_version_without_having_trained_it(mesh, models):
    entries = json.loads(history_bytes(mesh.at().history))
    unrelated = mesh.train(3)
    mesh.say(3, Withdraw(), unrelated)
    records = [each for job in mesh.jobs.values() for each in job.records]
    records += (record(3, Withdraw(), each["job"], 99) for each in models)
    records.append(record(2, Withdraw(), models[0]["job"], 99))
    forged = json.dumps([*entries, *(each.to_json() for each in records)]).encode()
    assert withdrawn(parse_history(forged)) == [[], [], []]


def test_a_follower_that_gets_no_more_versions_still_learns_of_a_withdrawal(mesh, models):
    assert not _news(mesh.at().history, 3, 0)
    mesh.sign(mesh.step(mesh.train(0, 1), followers=False), 0, 1)
    mesh.say(2, Withdraw(), models[1])
    assert withdrawn(parse_history(_news(mesh.at().history, 9, 0))) == [[], ["site2"], ["site2"]]
    with pytest.raises(PeerError):
        _news(mesh.at().history, 3, 2)


def test_a_server_stops_answering_with_a_withdrawn_version(mesh, models, tmp_path):
    (tmp_path / HISTORY).write_bytes(history_bytes(history := mesh.at().history))
    current, fixed = (
        Withdrawals(tmp_path),
        Withdrawals(tmp_path / history[1].folder / "checkpoints"),
    )
    origins = [Origin(height=1, root="", mesh="", version=each) for each in (1, 3)]
    current.check(origins[1])
    mesh.say(2, Withdraw(), models[1])
    (tmp_path / HISTORY).write_bytes(history_bytes(mesh.at().history))
    current.check(origins[0])
    for server, origin in ((current, origins[1]), (fixed, None)):
        with pytest.raises(RequestError, match="site2 took its data back"):
            server.check(origin)


def test_only_a_sites_own_record_frees_a_name_from_it(mesh):
    first, second = mesh.train(0, 1), mesh.train(0, 2)
    held = mesh.sign(mesh.step(first), 0, 1)
    mesh.departed.add(IDS[1])
    others = [record(0, Resign(), second["job"], 9), record(1, Resign(), second["job"], 9)]
    forged = {"text": record(1, Resign(), first["job"], 9).text, "signature": "00" * 64}
    for resigned in ([each.to_json() for each in others], [forged], [{}]):
        attempt = mesh.sign(mesh.step(second, resigned=resigned), 0, 2)
        assert mesh.versions() == [1] and mesh.at().state(attempt) == BLOCKED
    assert "under a new name" in mesh.at().blockage(attempt)
    with pytest.raises(Refused):
        is_later([held, attempt], held)
    mesh.say(1, Resign(), first)
    assert "propose the version again" in mesh.at().blockage(attempt)
    mesh.sign(mesh.step(second), 0, 2)
    history = parse_history(history_bytes(mesh.at().history))
    assert len(history) == 2 and is_later(history, held)


@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_name_outlives_an_expelled_site_if_its_witnesses_agree(mesh, rolls_back):
    following, current = mesh.train(0, 1) if rolls_back else mesh.train(0), mesh.train(0, 1)
    for each in (following, current) if rolls_back else (current,):
        mesh.entrust(1, each, 0, 1, 2)
        held = mesh.sign(mesh.step(each), 0, 1)
    mesh.departed.add(IDS[1])
    attempt = mesh.sign(mesh.step(following), 0, 3, 4)
    assert mesh.at().history[-1] == held and mesh.at(2).awaiting() == [attempt]
    with pytest.raises(Refused):
        is_later([held, attempt], held)
    mesh.sign(attempt, 2)
    history = parse_history(history_bytes(mesh.at().history))
    assert history[-1].id == attempt.id and is_later(history, held)


def test_a_witness_does_not_confirm_an_expulsion_that_has_not_happened(mesh):
    mesh.sign(mesh.step(first := mesh.train(0, 1)), 0, 1)
    attempt = mesh.sign(mesh.step(mesh.train(0), resigned=[mesh.entrust(1, first, 0, 1, 2)]), 0)
    assert "site1, which has not been expelled" in mesh.at(2).obstacle(attempt)
    assert mesh.at(2).state(attempt) == BLOCKED and not mesh.at(2).awaiting()


@pytest.mark.parametrize(
    ("sites", "witnesses", "signers"),
    [
        pytest.param((0, 1), (0,), (0, 2, 3), id="a sole validator"),
        pytest.param((0, 1), (2, 3, 4), (2, 3, 4), id="the validators without a site"),
        pytest.param((0, 1, 2), (0, 3, 4), (0, 3, 4), id="a minority of the sites"),
    ],
)
def test_expulsions_do_not_give_a_name_to(mesh, sites, witnesses, signers):
    held = mesh.sign(mesh.step(first := mesh.train(*sites)), *sites)
    expelled = [each for each in sites if each not in signers]
    quoted = [mesh.entrust(each, first, *witnesses) for each in expelled]
    # Nobody can name the witnesses of another site.
    quoted.append(mesh.entrust(3, first, 3))
    mesh.departed.update(IDS[each] for each in expelled)
    attempt = mesh.sign(mesh.step(mesh.train(signers[0]), resigned=quoted), *signers)
    assert mesh.versions() == [1] and "under a new name" in mesh.at().blockage(attempt)
    with pytest.raises(Refused):
        is_later([held, attempt], held)


def test_witnesses_are_not_asked_while_the_other_sites_have_a_quorum(mesh):
    mesh.sign(mesh.step(first := mesh.train(0, 1, 2)), 0, 1, 2)
    mesh.entrust(2, first, 2, 3, 4)
    mesh.departed.add(IDS[2])
    mesh.sign(mesh.step(mesh.train(0, 1)), 0, 1)
    assert mesh.versions() == [1, 2]


def test_a_name_does_not_fall_to_a_member_that_outlives_its_sites(mesh):
    mesh.sign(mesh.step(first := mesh.train(0, 1)), 0, 1)
    for site in (0, 1):
        mesh.say(site, Resign(), first)
        mesh.departed.add(IDS[site])
    attempt = mesh.sign(mesh.step(mesh.train(2)), 2)
    assert mesh.versions(2) == [1] and "all of its sites are gone" in mesh.at(2).obstacle(attempt)
    mesh.share(2, 2, first)
    assert mesh.readers() == []


def test_a_later_member_needs_all_sites_whose_data_a_version_holds(mesh, models):
    for author in (0, 1, 2):
        mesh.share(author, 4, models[2])
    for author in (3, 0, 1):
        mesh.share(author, 3, models[2])
    assert mesh.readers() == [0, 1]
    mesh.share(2, 3, models[2], agrees=False)
    assert mesh.readers() == [0, 1]
    mesh.share(2, 3, models[2])
    assert mesh.readers() == [0, 1, 3] and mesh.readers(0) == [0, 1]


@pytest.mark.parametrize(("declines", "expected"), [(False, [0, 1, 2, 3]), (True, [0, 1, 2])])
def test_a_rollback_goes_to_all_sites_of_the_release_unless_one_objects(mesh, declines, expected):
    first = mesh.train(0, 1, 2)
    for each in (first, mesh.train(0, 3)):
        mesh.sign(mesh.step(each), 0, 1, 3)
    rollback = mesh.sign(mesh.step(first), 0, 1, 3)
    if declines:
        mesh.refuse(rollback, 2)
    assert mesh.readers() == expected and mesh.readers(1) == [0, 3]


def test_damage_is_found_at_once_if_a_file_looks_changed_and_otherwise_within_a_day(tmp_path):
    (folder := tmp_path / "triage" / "v1-00000000").mkdir(parents=True)
    (weights := folder / "weights").write_bytes(b"sound")
    (folder / LISTING).write_text(json.dumps({"weights": file_facts(weights)}))
    now = [0.0]
    inspector = Inspector(tmp_path, lambda: now[0])
    assert inspector.look() and not inspector.look() and is_sound(folder)
    before = weights.stat()
    weights.write_bytes(b"wrong")
    os.utime(weights, ns=(before.st_atime_ns, before.st_mtime_ns))
    now[0] += REREAD_S + 1
    assert inspector.look() and not is_sound(folder)
    weights.write_bytes(b"sound")
    assert inspector.look() and is_sound(folder)
    (folder / LISTING).unlink()
    assert inspector.look() and not is_sound(folder)
