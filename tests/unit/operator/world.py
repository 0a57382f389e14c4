"""Builds observations for the operator's decisions, and applies their steps as Kubernetes would."""

from __future__ import annotations

from base64 import b64encode
from copy import deepcopy
from dataclasses import replace

import msgspec

from raftkv.admin.autopilot import NodeState, ShardState
from raftkv.health import Health
from raftkv.operator import record, rotation, status
from raftkv.operator.observation import Job, Nodes, Observation
from raftkv.operator.plan import plan, plan_retention
from raftkv.operator.spec import API_VERSION, CLUSTER, ClusterSpec
from raftkv.operator.steps import Apply, Delete, Patch, Restart
from raftkv.util.secret_files import fingerprint

CLAIM = "PersistentVolumeClaim"
THREE = ("db-0", "db-1", "db-2")


def node(*, has_data=True, index=100, halted=""):
    return NodeState(has_data, 2, index if has_data else 0, halted, "id")


def merge(item, fields):
    for key, value in fields.items():
        if isinstance(value, dict):
            merge(item.setdefault(key, {}), value)
        else:
            item[key] = value


class World:
    """The cluster db in the namespace ns. Tests play the StatefulSet controller and the nodes."""

    def __init__(self, **spec):
        self.spec = {"image": "raftkv:1", "secretName": "own"} | spec
        self.objects, self.states, self.jobs = {}, {}, {}
        self.uid, self.now, self.serial, self.directory = "first", 1000.0, 0, None
        self.stale_secrets, self.status, self.job_problem = {}, {}, ""
        self.metadata = {"name": "db", "namespace": "ns", "generation": 1, "resourceVersion": "1"}
        self.set_secret("own", {"password": "old", "peer-secret": "peer"})

    @classmethod
    def running(cls, **spec):
        world = cls(**spec)
        world.step()
        world.start_pods()
        world.lead(*world.seen().names(0).members(world.spec.get("replicas", 3)))
        world.settle()
        return world

    @classmethod
    def recovering(cls, **edit):
        """Return a cluster whose Job is recovering db-1. ``edit`` changes the spec before the volumes are lost."""
        world = cls.running()
        world.spec |= edit
        world.lose_volumes("db-0", "db-2")
        world.settle()
        world.spec["recovery"] = {"survivor": "db-1", "incident": world.record.shards[0].incident}
        world.settle()
        world.start_pods()
        world.states[0] = None
        world.settle()
        return world

    def job_containers(self):
        return [job.raw["spec"]["template"]["spec"]["containers"][0] for job in self.seen().jobs.values()]

    def put(self, body):
        self.serial += 1
        body = deepcopy(body)
        metadata = body["metadata"]
        old = self.objects.get((body["kind"], metadata["name"]), {}).get("metadata", {})
        metadata |= {"uid": old.get("uid", f"uid-{self.serial}"), "resourceVersion": str(self.serial), "generation": 1}
        metadata["creationTimestamp"] = old.get("creationTimestamp", status.timestamp(self.now))
        self.objects[body["kind"], metadata["name"]] = {"status": {"observedGeneration": 1}} | body

    def set_secret(self, name, values):
        data = {key: b64encode(value.encode()).decode() for key, value in values.items()}
        self.put({"kind": "Secret", "metadata": {"name": name}, "data": data})

    def add_claim(self, pod):
        spec = {"resources": {"requests": {"storage": "10Gi"}}}
        self.put(
            {
                "kind": CLAIM,
                "metadata": {"name": f"data-{pod}"},
                "spec": spec,
                "status": {"capacity": {"storage": "10Gi"}},
            }
        )

    def start_pods(self):
        """Create the missing pods and claims of all StatefulSets, and delete the pods above their replicas."""
        wanted = {
            f"{name}-{ordinal}": item["spec"]["template"]
            for (kind, name), item in self.objects.items()
            if kind == "StatefulSet"
            for ordinal in range(item["spec"]["replicas"])
        }
        self.objects = {key: item for key, item in self.objects.items() if key[0] != "Pod" or key[1] in wanted}
        for pod, template in wanted.items():
            if (CLAIM, f"data-{pod}") not in self.objects:
                self.add_claim(pod)
            if ("Pod", pod) not in self.objects:
                spec = template["spec"] | {"nodeName": "machine"}
                self.put({"kind": "Pod", "metadata": template["metadata"] | {"name": pod}, "spec": spec})
                self.set_pod(pod)

    def set_pod(self, pod, *, ready=True, running=True):
        state = {"running": {}} if running else {"waiting": {"reason": "CrashLoopBackOff"}}
        self.objects["Pod", pod]["status"] = {
            "conditions": [{"type": "Ready", "status": str(ready and running)}],
            "containerStatuses": [{"name": "raftkv", "state": state}],
        }

    def lead(self, *voters, shard=0, **fields):
        """Let the first voter lead a settled shard."""
        listed = tuple(sorted(voters))
        state = ShardState(voters[0], 10, listed, desired=listed, settled=True, nodes={pod: node() for pod in voters})
        self.states[shard] = replace(state, **{"health": Health(running=dict.fromkeys(voters, ""))} | fields)

    def delete_claim(self, pod):
        """Delete a claim, which stays for as long as its pod does."""
        self.objects[CLAIM, f"data-{pod}"]["metadata"]["deletionTimestamp"] = "now"

    def recreate(self, *kept):
        """Delete the resource and create it again. Claims, Secrets and the ``kept`` kinds stay."""
        self.uid, self.states, self.status = f"{self.uid}+", {}, {}
        self.objects = {key: item for key, item in self.objects.items() if key[0] in {CLAIM, "Secret", *kept}}

    def lose_volumes(self, *pods):
        for pod in pods:
            del self.objects[CLAIM, f"data-{pod}"], self.objects["Pod", pod]
        self.start_pods()
        nodes = self.states[0].nodes | {pod: node(has_data=False) for pod in pods}
        self.states[0] = replace(self.states[0], leader="", nodes=nodes)

    def finish_job(self, condition="Complete", message="", prefix=""):
        for (kind, name), item in self.objects.items():
            if kind == "Job" and name.startswith(prefix):
                item["status"] = {"conditions": [{"type": condition, "status": "True"}]}
                self.jobs[name] = message

    @property
    def mounted(self):
        return rotation.accepted(self.objects.get(("Secret", "db-mounted")))

    @property
    def record(self):
        found = self.objects.get(("ConfigMap", "db-record"))
        return record.decode(found) if found else None

    def seen(self):
        metadata = self.metadata | {"uid": self.uid}
        resource = {"apiVersion": API_VERSION, "kind": CLUSTER, "metadata": metadata, "spec": self.spec}
        resource["status"] = self.status
        fingerprints = {
            name: {
                key.replace("-", "_"): list(map(fingerprint, values))
                for key, values in self.stale_secrets.get(name, self.mounted).items()
            }
            for kind, name in self.objects
            if kind == "Pod"
        }
        jobs = {
            name: Job(item, self.jobs.get(name, ""), self.job_problem)
            for (kind, name), item in self.objects.items()
            if kind == "Job"
        }
        nodes = {index: Nodes(state, fingerprints) for index, state in self.states.items()}
        spec = msgspec.convert(self.spec, ClusterSpec)
        return Observation(resource, spec, self.now, self.record, deepcopy(self.objects), jobs, nodes, self.directory)

    def step(self):
        """Make one pass in which every permit is granted, and return its steps."""
        self.now += 1
        seen = self.seen()
        steps = plan_retention(seen).steps
        if not (seen.spec.paused or "deletionTimestamp" in self.metadata):
            planned = plan(seen)
            steps += [*filter(None, [planned.save]), *planned.progress.steps]
        for step in steps:
            match step:
                case Apply(body):
                    self.put(body)
                case Patch(kind, name, fields):
                    merge({"metadata": self.metadata} if kind == CLUSTER else self.objects[kind, name], fields)
                case Delete(kind, name):
                    del self.objects[kind, name]
                case Restart(_, pod):
                    del self.objects["Pod", pod]
        return steps

    def settle(self, kind=object):
        """Make a few passes, and return their steps of this class."""
        return [step for _ in range(4) for step in self.step() if isinstance(step, kind)]

    def restarts(self):
        """Make a few passes, and return the pods that they deleted."""
        before = {name for kind, name in self.objects if kind == "Pod"}
        self.settle()
        return sorted(name for name in before if ("Pod", name) not in self.objects)

    def condition(self, kind):
        seen = self.seen()
        self.status = status.of_planned(seen, plan(seen), [])
        return next(item for item in self.status["conditions"] if item["type"] == kind)

    def replicas(self, name="db"):
        return self.objects["StatefulSet", name]["spec"]["replicas"]

    def pod_setting(self, key):
        return self.objects["ConfigMap", "db-record"]["data"].get(key)
