"""Which records a node stores, and what it says about a store that it cannot use."""

import json
import sqlite3
from contextlib import closing

import pytest

from shoal.jobs.core.exchange import add_received
from shoal.jobs.core.places import claim
from shoal.jobs.core.records import Accept, Stop, parse_record
from shoal.jobs.core.store import FILE_NAME, OPEN_MAX, ORDER_STEP_MAX, transaction
from shoal.node.common.errors import DamagedError, PeerError, UserError
from tests.jobs.made_up import IDS, KEYS, MESH, proposal, record, started

MEMBERS = [each.node_id for each in KEYS[:4]]


def receive(place, *records):
    with transaction(place, writes=True) as store:
        return add_received(store, [(it.text, it.signature) for it in records], MESH, MEMBERS)


def names(place):
    with transaction(place) as store:
        return [each.name for each in store.jobs()]


def test_reading_creates_no_file(tmp_path):
    assert names(tmp_path) == [] and not any(tmp_path.iterdir())


def test_records_are_stored_once_and_early_ones_are_deferred(tmp_path):
    records = started(0, 1).records
    assert receive(tmp_path, *records[::-1]) == (True, [])
    assert receive(tmp_path, records[-1]) == (True, [])
    assert receive(tmp_path, *records, *records) == (False, [])
    with transaction(tmp_path) as store:
        assert store.named(records[0].id[:6]).records == records


def test_forged_and_foreign_records_are_not_stored(tmp_path):
    own = proposal()
    with transaction(tmp_path, writes=True) as store:
        assert add_received(store, [(own.text, bytes(64)), ("{", b"")], MESH, MEMBERS)[1]
    assert receive(tmp_path, record(0, own.body, None, 1, mesh="cd" * 32))[1]
    assert receive(tmp_path, proposal(by=4, sites={IDS[4]: ""})) == (True, [])
    assert receive(tmp_path, proposal(order=ORDER_STEP_MAX + 1)) == (True, [])
    assert receive(tmp_path, proposal(draft=None), proposal(sites={IDS[1]: ""}))[1]
    assert names(tmp_path) == []


def test_two_proposals_of_one_name_get_two_names(tmp_path):
    receive(tmp_path, proposal(), other := proposal(by=1))
    assert names(tmp_path) == ["trial", f"trial.{other.id[:6]}"]
    with transaction(tmp_path) as store:
        first, second = store.jobs()
        assert store.named(f"trial.{first.id[:6]}") == first
        assert store.namesakes(first) == [second] and store.namesakes(second) == [first]


def mark(place, job):
    claim(place, job.id)


def stored_analysis(place, job):
    place.mkdir(parents=True)
    (place / "certificate.json").write_text(json.dumps([job.to_json()]))


def stored_model(place, job):
    (place / "genesis").mkdir(parents=True)
    (place / "genesis/genesis.json").write_text(json.dumps({"job": [job.to_json()]}))


@pytest.mark.parametrize("keep", [mark, stored_analysis, stored_model])
@pytest.mark.parametrize("is_restored", [False, True])
def test_a_job_keeps_its_files_in_whichever_order_the_records_return(tmp_path, keep, is_restored):
    jobs = {"trial": proposal(), f"trial.{(other := proposal(by=1)).id[:6]}": other}
    if is_restored:
        receive(tmp_path, *reversed(jobs.values()))
    for name, job in jobs.items():
        keep(tmp_path / "jobs" / name, job)
    with transaction(tmp_path, writes=True) as store:
        assert not store.is_free("trial")
        store.follow_directories()
    receive(tmp_path, *reversed(jobs.values()))
    with transaction(tmp_path) as store:
        assert {each.name: each.first_record for each in store.jobs()} == jobs


def test_open_proposals_are_limited_for_each_member(tmp_path):
    *allowed, extra = (proposal(name=f"job{n}") for n in range(OPEN_MAX + 1))
    assert receive(tmp_path, *allowed, proposal(by=1)) == (False, [])
    assert receive(tmp_path, extra) == (True, [])
    assert receive(tmp_path, record(0, Stop(), allowed[0].id, 2), extra) == (False, [])


def test_a_closed_job_opens_with_its_next_record(tmp_path):
    receive(tmp_path, own := proposal())
    with transaction(tmp_path, writes=True) as store:
        store.close(before := store.job(own.id))
        assert not store.open_jobs()
        store.add(record(1, Accept(size=1), own.id, 2))
        store.close(before)
        assert len(store.open_jobs()) == 1


def test_a_damaged_or_newer_store_is_named(tmp_path):
    receive(tmp_path, proposal())
    with closing(sqlite3.connect(tmp_path / FILE_NAME)) as database:
        database.execute("PRAGMA user_version = 99")
    with pytest.raises(UserError, match="update Shoal"):
        names(tmp_path)
    (tmp_path / FILE_NAME).write_bytes(b"not a database" * 100)
    with pytest.raises(DamagedError, match="delete it"):
        names(tmp_path)


def test_a_proposal_of_a_released_kind_is_signed_without_the_field_for_further_kinds():
    assert "request" not in json.loads(proposal().text)["body"]


def test_a_proposal_has_a_known_kind_and_only_the_field_of_that_kind(tmp_path):
    assert receive(tmp_path, proposal(request={}))[1] == ["the proposal is incomplete"]
    own = proposal()
    with pytest.raises(PeerError, match="'other' is not a kind of job"):
        parse_record(own.text.replace('"program"', '"other"'), own.signature)
