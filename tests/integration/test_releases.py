"""Named releases on real nodes."""

import shutil

import pytest

import shoal
from tests.support.consortium import Consortium, say

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("releases")]


class Sites(Consortium):
    def releases(self, index):
        return shoal.Releases(self.directories[index], notify=lambda note: None)

    def finish(self, name):
        self.accept(name, 1, 2)
        for each in self.jobs:
            each.wait(name)

    def fit(self, name, formula):
        self.jobs[0].propose_analysis(
            "fit", job=name, dataset="table", formula=formula, family="gaussian"
        )
        self.finish(name)

    def sign(self, name, *indices):
        """Accept the first site's newest proposal as soon as it arrives."""
        newest = steps(self.releases(0).show(name))[-1]
        for site in map(self.releases, indices):
            self.until(lambda site=site: any(newest in steps(each) for each in site.list()), 60)
            site.accept(name, proposal=newest[1])

    def agree(self, name):
        self.sign(name, 1, 2)
        for index in range(3):
            release = self.releases(index).wait(name, timeout=120)
        return release


def steps(release):
    return sorted((it["number"], it["id"]) for it in (*release["history"], *release["proposals"]))


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with Sites.create(tmp_path_factory.mktemp("releases"), 3) as running:
        running.fit("small", "y ~ a")
        running.fit("large", "y ~ a + b")
        yield running


def test_a_release_outlives_its_job_and_reaches_a_site_without_the_files(sites):
    sites.propose("program")
    sites.finish("program")
    shutil.rmtree(sites.jobs[2].directory("program") / "checkpoints")
    said = say("release", "propose", sites.directories[0], "weights", "--job", "program")
    assert "no version yet; version 1 needs" in said
    release = sites.agree("weights")
    assert release["version"] == 1 and release["history"][0]["is_here"]
    assert release["followers_get"] is None
    with pytest.raises(shoal.UserError, match="already the current version"):
        sites.releases(0).propose("weights", job="program")
    with pytest.raises(shoal.UserError, match="its model is for table regression"):
        sites.releases(0).propose("weights", job="small")
    with pytest.raises(shoal.UserError, match="no version before"):
        sites.releases(0).rollback("weights")
