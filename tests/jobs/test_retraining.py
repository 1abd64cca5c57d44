"""What `shoal retrain` says about a site's contribution to the models that a job has continued."""

from shoal.jobs.kinds.model.retraining import what_remains
from tests.jobs.made_up import IDS, started


def test_retraining_names_the_earlier_jobs_that_still_contain_a_site():
    first = started(0, 1, 2, name="first")
    second = started(0, 1, 2, name="second", parent=first.id)
    third = started(0, 1, 2, 3, name="third", parent=second.id)
    jobs = {each.id: each for each in (first, second, third)}
    said = what_remains(jobs, third, IDS[1])
    assert "contributed to the earlier job second" in said and "retrain job first" in said
    assert not what_remains(jobs, third, IDS[3])
    assert not what_remains(jobs, first, IDS[1])
