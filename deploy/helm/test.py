#!/usr/bin/env python3
"""Checks the Helm chart without Kubernetes. Needs helm and PyYAML; .ci/lint installs both."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import yaml

CHART = Path(__file__).resolve().parent / "meridian"
RELEASED = sorted(CHART.parents[2].glob("tests/released/*/chart"))
ON = {"enabled": True}
EVERYTHING = {
    "tls": {"certManager": ON},
    "etcd": ON,
    "backup": {"target": "/backups/new", "volumeClaim": "shared", "scheduled": ON, "follow": ON},
    "restore": {"source": "/backups/old"},
    "monitoring": {"serviceMonitor": ON, "alerts": ON, "dashboard": ON},
}


def helm(command: str, values: dict[str, Any]) -> subprocess.CompletedProcess[str]:
    arguments = ["helm", *command.split(), CHART, "--namespace=store", "--kube-version=1.34.0", "--values=-"]
    text = json.dumps({"image": "meridian:1", **values})
    with tempfile.TemporaryDirectory() as cache:
        env = os.environ | {"KUBECACHEDIR": cache}
        return subprocess.run(arguments, input=text, env=env, capture_output=True, encoding="utf-8", check=False)


def render(**values: Any) -> dict[str, Any]:
    """The objects of the release `shop`, by keys such as `Service/shop-client`."""
    done = helm("template shop", values)
    assert done.returncode == 0, done.stderr
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(done.stdout) if item}


def pod(item: Any) -> Any:
    return item["spec"].get("jobTemplate", item)["spec"]["template"]


def arguments(item: Any) -> list[str]:
    return pod(item)["spec"]["containers"][0]["args"]


def value_names(values: dict[str, Any], prefix: str = "") -> set[str]:
    """The names of all values, such as `storage.size`."""
    inner = [value_names(value, f"{prefix}{name}.") for name, value in values.items() if isinstance(value, dict)]
    return {prefix + name for name in values}.union(*inner)


def immutable_fields(objects: dict[str, Any]) -> dict[str, Any]:
    """For each object, the fields that an upgrade cannot change. Without jobs, which get a new name when they change."""
    fields = ["selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates", "clusterIP"]
    specs = {key: item.get("spec", {}) for key, item in objects.items() if item["kind"] != "Job"}
    return {key: {field: spec[field] for field in fields if field in spec} for key, spec in specs.items()}


class Released(unittest.TestCase):
    """`values.yaml` has the defaults of a release, and `changed.yaml` sets each of its values."""

    def setUp(self) -> None:
        self.assertTrue(RELEASED)

    def test_the_defaults_are_accepted(self) -> None:
        for folder in RELEASED:
            defaults = yaml.safe_load((folder / "values.yaml").read_text())
            render(**defaults | {"image": "meridian:1"})

    def test_every_value_is_accepted_and_used(self) -> None:
        for folder in RELEASED:
            changed = yaml.safe_load((folder / "changed.yaml").read_text())
            defaults = yaml.safe_load((folder / "values.yaml").read_text())
            self.assertEqual(value_names(defaults) - value_names(changed), set())
            markers = re.compile(r"my-[a-z]+")
            self.assertEqual(set(markers.findall(str(render(**changed)))), set(markers.findall(str(changed))))

    def test_objects_keep_their_names_and_immutable_fields(self) -> None:
        for folder in RELEASED:
            now = immutable_fields(render(**yaml.safe_load((folder / "changed.yaml").read_text())))
            for key, before in json.loads((folder / "objects.json").read_text()).items():
                self.assertEqual(now.get(key), before, key)


def notes(chart: str | Path, values: str) -> str:
    """What Helm prints after an installation."""
    flags = ["--dry-run=client", "--kubeconfig=/dev/null", "--render-subchart-notes", f"--set={values}"]
    return subprocess.check_output(["helm", "install", "shop", chart, *flags], encoding="utf-8").split("NOTES:")[1]


class Kubernetes(BaseHTTPRequestHandler):
    """Stands in for the API server, with the objects in `server.objects`. `server.may_get_pods` is the right of the account."""

    def do_GET(self) -> None:
        found = self.server.objects.get(self.path.partition("?")[0])
        code = 200 if found else 404
        if "/pods" in self.path and not self.server.may_get_pods:
            code = 403
            found = {"apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code, "message": "pods is forbidden"}
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(found or {}).encode())

    def log_message(self, *_: Any) -> None:
        pass


def discovery() -> dict[str, Any]:
    """The answers from which Helm learns the kinds of objects, by their paths."""
    kinds = {"v1": ["Pod", "Service"], "apps/v1": ["StatefulSet"], "batch/v1": ["Job"], "policy/v1": ["PodDisruptionBudget"]}
    groups = [{"name": name.split("/")[0], "versions": [{"groupVersion": name, "version": "v1"}]} for name in kinds if name != "v1"]
    answers = {"/version": {"gitVersion": "v1.34.0"}, "/api": {"versions": ["v1"]}, "/apis": {"groups": groups}}
    for name, names in kinds.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in names]
        answers["/api/v1" if name == "v1" else f"/apis/{name}"] = {"groupVersion": name, "resources": resources}
    return answers


class Upgrade(unittest.TestCase):
    def refusal(self, pods: str, *, may_get_pods: bool = True, is_of_0_4: bool = False, **values: Any) -> str:
        """Applies values to a running cluster. `pods` has a sign for each: + is ready, - is not, and ? is missing."""
        objects = discovery()
        nodes = render(nodes=len(pods))["StatefulSet/shop"]
        nodes["status"] = {"replicas": len(pods) - pods.count("?")}
        if "+" in pods:  # Kubernetes leaves out a count of 0.
            nodes["status"]["readyReplicas"] = pods.count("+")
        if is_of_0_4:
            del nodes["metadata"]["annotations"]
        objects["/apis/apps/v1/namespaces/store/statefulsets/shop"] = nodes
        for number, sign in enumerate(pods):
            conditions = [{"type": "Ready", "status": str(sign == "+")}, {"type": "PodScheduled", "status": "True"}]
            item = {"apiVersion": "v1", "kind": "Pod", "status": {"conditions": conditions}}
            objects[f"/api/v1/namespaces/store/pods/shop-{number}"] = None if sign == "?" else item
        with ThreadingHTTPServer(("127.0.0.1", 0), Kubernetes) as server:
            server.objects = objects
            server.may_get_pods = may_get_pods
            threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
            flags = f"--dry-run=server --kubeconfig=/dev/null --kube-apiserver=http://127.0.0.1:{server.server_port}"
            done = helm(f"template shop --is-upgrade --disable-openapi-validation {flags}", {"nodes": len(pods), **values})
            server.shutdown()
        return done.stderr if done.returncode else ""

    def test_no_node_restarts_beside_one_that_is_not_ready(self) -> None:
        self.assertIn("shop-1 would restart while shop-0 is not ready", self.refusal("-++", image="meridian:2"))
        self.assertIn("shop-2 would restart while shop-1 is not ready", self.refusal("+?+", image="meridian:2"))
        self.assertEqual(self.refusal("-++", image="meridian:2", skipUpgradeCheck=True), "")

    def test_a_sick_cluster_can_be_cured(self) -> None:
        for pods in ["+++", "++-", "---"]:
            self.assertEqual(self.refusal(pods, image="meridian:2"), "", pods)
        self.assertEqual(self.refusal("-++", nodes=4), "", "no pod restarts")

    def test_only_decommissioned_nodes_are_removed(self) -> None:
        self.assertIn("node decommission shop-3", self.refusal("++++-", nodes=3))
        self.assertEqual(self.refusal("++++-", nodes=4), "")

    def test_an_account_that_may_not_get_pods_upgrades(self) -> None:
        for pods, values in [
            ("+++", {"is_of_0_4": True}),
            ("+++", {"image": "meridian:2"}),
            ("---", {"image": "meridian:2"}),
            ("-++++", {"image": "meridian:2", "replicationFactor": 5}),
            ("-++", {}),
            ("-++", {"nodes": 4}),
        ]:
            with self.subTest(pods=pods, values=values):
                self.assertEqual(self.refusal(pods, may_get_pods=False, **values), "")

    def test_such_an_account_stops_no_needed_node_and_learns_the_way_out(self) -> None:
        self.assertIn("node decommission shop-3", self.refusal("++++", may_get_pods=False, nodes=3))
        refusal = self.refusal("-++", may_get_pods=False, image="meridian:2")
        self.assertIn("pods is forbidden", refusal)
        self.assertIn("Allow this account to get pods, or check them and pass --set skipUpgradeCheck=true", refusal)
        self.assertEqual(self.refusal("-++", may_get_pods=False, image="meridian:2", skipUpgradeCheck=True), "")


class Chart(unittest.TestCase):
    def test_lint_passes(self) -> None:
        for values in [{}, EVERYTHING]:
            done = helm("lint --strict", values)
            self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_versions_are_those_of_the_release(self) -> None:
        cargo = (CHART.parents[2] / "Cargo.toml").read_text().split("[workspace.package]")[1]
        release = re.findall(r'^version = "(.*)"', cargo, re.MULTILINE)[0]
        chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
        self.assertEqual([chart["version"], chart["appVersion"]], [release, release])

    def test_immutable_fields_are_those_of_release_0_3(self) -> None:
        objects = render(**EVERYTHING, name="meridian", podLabels={"team": "shop"})
        nodes = objects["StatefulSet/meridian"]["spec"]
        del nodes["replicas"], nodes["template"]
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "20Gi"}}}
        released = {
            "serviceName": "meridian",
            "podManagementPolicy": "Parallel",
            "selector": {"matchLabels": {"app": "meridian"}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
        }
        self.assertEqual(nodes, released)
        self.assertEqual(objects["Service/meridian"]["spec"]["clusterIP"], "None")

    def test_adding_nodes_restarts_none(self) -> None:
        self.assertEqual(pod(render()["StatefulSet/shop"]), pod(render(nodes=5)["StatefulSet/shop"]))

    def test_a_single_node_waits_for_no_other(self) -> None:
        self.assertNotIn("shop-1", str(render(nodes=1, replicationFactor=1)))

    def test_a_changed_job_gets_a_new_name(self) -> None:
        (new,) = render(image="meridian:2").keys() - render().keys()
        self.assertRegex(new, "^Job/shop-init-")

    def test_two_clusters_share_no_name(self) -> None:
        self.assertNotIn("shop", str(render(**EVERYTHING, name="other")))
        self.assertNotRegex(str(render(**EVERYTHING)), "meridian-(0|client|tls|backup)")

    def test_a_restore_never_starts_by_itself(self) -> None:
        restore = render(**EVERYTHING)["CronJob/shop-restore"]
        self.assertTrue(restore["spec"]["suspend"])
        self.assertEqual(arguments(restore)[:4], ["backup", "restore", "/backups/old", "--key=/etc/meridian/key/backup.key"])

    def test_settings_become_flags(self) -> None:
        settings = {"split_bytes": 33554432, "insecure": False, "otlp": {"share": 0.5}, "log.format": "json"}
        flags = arguments(render(settings=settings, ipv6=True, etcd=ON)["StatefulSet/shop"])
        for setting in ["split_bytes=33554432", "insecure=false", "otlp.share=0.5", "log.format=json"]:
            self.assertIn(f"--set={setting}", flags)
        self.assertIn("--etcd-listen=[::]:2379", flags)

    def test_lists_and_numbers_become_arguments(self) -> None:
        backup = {"target": "s3://bucket", "follow": {**ON, "options": ["--rate", 16000000]}}
        objects = render(settings={"console": {"hosts": ["a", "b"]}}, backup=backup)
        self.assertIn("--set=console.hosts=a,b", arguments(objects["StatefulSet/shop"]))
        self.assertIn("16000000", arguments(objects["Deployment/shop-backup-follow"]))

    def test_the_user_can_be_chosen(self) -> None:
        for given, expected in [(None, 7170), (1000680000, 1000680000), ("auto", None)]:
            context = pod(render(userId=given)["StatefulSet/shop"])["spec"]["securityContext"]
            self.assertEqual([context.get(field) for field in ["runAsUser", "runAsGroup", "fsGroup"]], [expected] * 3)

    def test_backups_announce_their_schedule(self) -> None:
        pauses = {"0 */6 * * *": "6h", "*/15 * * * *": "15m", "*/5 9-17 * * *": "1d", "0 3 * * 1-5": "7d", "@weekly": "7d"}
        for schedule, pause in pauses.items():
            job = render(backup={"target": "s3://bucket", "scheduled": {**ON, "schedule": schedule}})["CronJob/shop-backup"]
            self.assertEqual(pod(job)["spec"]["containers"][0]["env"], [{"name": "MERIDIAN_BACKUP_SCHEDULE", "value": pause}])

    def test_storage_in_memory_gets_a_warning(self) -> None:
        for storage in ["memory", "disk"]:
            self.assertEqual("WARNING" in notes(CHART, f"image=meridian,settings.storage={storage}"), storage == "memory")

    def test_a_new_subchart_without_a_name_gets_a_warning(self) -> None:
        with tempfile.TemporaryDirectory() as parent:
            Path(parent, "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
            shutil.copytree(CHART, Path(parent, "charts/meridian"))
            self.assertIn("Set name to shop-meridian", notes(parent, "meridian.image=meridian"))
            self.assertNotIn("WARNING", notes(parent, "meridian.image=meridian,meridian.name=store"))

    def test_values_stay_text(self) -> None:
        for text in ["007", "true", "a: \"b' #c\\", "ä\n---\nkind: Pod", "{{ .Release.Name }}", "$(NAMESPACE) $$"]:
            with self.subTest(text):
                backup = {"target": "s3://bucket", "secret": "1e3", "follow": {**ON, "options": [text]}}
                objects = render(name="no", settings={"log.level": text}, podAnnotations={"note": text}, backup=backup)
                nodes, follow = objects["StatefulSet/no"], objects["Deployment/no-backup-follow"]
                escaped = text.replace("$", "$$")
                self.assertIn(f"--set=log.level={escaped}", arguments(nodes))
                self.assertIn(escaped, arguments(follow))
                self.assertEqual(pod(nodes)["metadata"], {"labels": {"app": "no"}, "annotations": {"note": text}})

    def test_the_certificate_has_an_issuer_and_the_names_of_the_nodes(self) -> None:
        objects = render(**EVERYTHING)
        node, ca = objects["Certificate/shop"]["spec"], objects["Certificate/shop-ca"]["spec"]
        self.assertLessEqual({"node.meridian", "*.shop.store.svc", "shop-client.store.svc"}, set(node["dnsNames"]))
        self.assertEqual(pod(objects["StatefulSet/shop"])["spec"]["volumes"][0]["secret"]["secretName"], node["secretName"])
        self.assertEqual(objects["Issuer/" + node["issuerRef"]["name"]]["spec"]["ca"]["secretName"], ca["secretName"])
        self.assertIn("Issuer/" + ca["issuerRef"]["name"], objects)

    def test_an_own_issuer_replaces_the_ca(self) -> None:
        issuer = {"kind": "ClusterIssuer", "name": "internal"}
        objects = render(tls={"certManager": {**ON, "issuerRef": issuer}})
        self.assertEqual(objects["Certificate/shop"]["spec"]["issuerRef"], issuer)
        self.assertNotIn("Certificate/shop-ca", objects)

    def test_queries_select_only_this_cluster(self) -> None:
        objects = render(**EVERYTHING)
        rules = {rule["alert"]: rule["expr"] for rule in objects["PrometheusRule/shop"]["spec"]["groups"][0]["rules"]}
        self.assertEqual(rules["MeridianNodeDown"], 'up{namespace="store",job="shop"} == 0')
        panels = json.loads(objects["ConfigMap/shop-dashboard"]["data"]["meridian-shop.store.json"])["panels"]
        for query in [*rules.values(), *(target["expr"] for panel in panels for target in panel.get("targets", []))]:
            self.assertIn('{namespace="store"', query)
            self.assertNotRegex(query, r'\{(?!namespace="store")|job="meridian"')

    def test_wrong_values_are_refused_by_name(self) -> None:
        for named, values in [
            ("replicas", {"replicas": 5}),
            ("nodes", {"nodes": "three"}),
            ("replicationFactor", {"nodes": 2}),
            ("image is missing", {"image": ""}),
            ("cannot name", {"name": "a" * 39}),
            ("cannot name", {"name": "a.b"}),
            ("size", {"storage": {"size": "20GB"}}),
            ("zones", {"spread": {"zones": True}}),
            ("maxUnavailable", {"disruptionBudget": {"maxUnavailable": 2}}),
            ("etcd.port", {"etcd": {"port": 7170}}),
            ("podLabels.app", {"podLabels": {"app": "other"}}),
            ("settings.tls.dir", {"settings": {"tls": {"dir": "/other"}}}),
            ("userId", {"userId": 0}),
            ("issuerRef", {"tls": {"certManager": {"issuerRef": {"kind": "Issuer"}}}}),
            ("backup.target", {"backup": {"follow": ON}}),
            ("target", {"backup": {"target": "s3:/bucket"}}),
            ("volumeClaim", {"restore": {"source": "/backups/old"}}),
            ("keep", {"backup": {"keep": "6m"}}),
            ("schedule", {"backup": {"verify": {"schedule": "daily"}}}),
            ("serviceMonitor", {"monitoring": {"alerts": ON}}),
            ("no rule", {"monitoring": {"serviceMonitor": ON, "alerts": {**ON, "without": ["Typo"]}}}),
        ]:
            with self.subTest(values):
                done = helm("template shop", values)
                self.assertNotEqual(done.returncode, 0)
                self.assertIn(named, done.stderr)


if __name__ == "__main__":
    unittest.main()
