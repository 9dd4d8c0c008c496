"""The advice for an update names the pod that Kubernetes replaces last."""

from tests.support.deployment.files import ROOT, load_manifests


def test_leadership_is_handed_to_the_pod_that_goes_last():
    """A rolling update of a StatefulSet goes from the largest ordinal to the smallest."""
    spec = load_manifests()["StatefulSet", "raftq"]["spec"]
    assert spec.get("updateStrategy", {}).get("type", "RollingUpdate") == "RollingUpdate"
    smallest = spec.get("ordinals", {}).get("start", 0)
    page = (ROOT / "docs/operating/upgrading.md").read_text()
    assert f"`raftq cluster transfer-leader raftq-{smallest}`" in page
