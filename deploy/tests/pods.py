"""Runs Kubernetes pod objects with containers.py, in place of a kubelet."""

import base64
import os
import re

from containers import Container, Image, Network, build_images, host_layer
from harness import run, temp_dir, until


class Kubelet:
    """`get` runs 'kubectl get'. `names` lists the pods of StatefulSets that will be started."""

    def __init__(self, add_cleanup, get, names):
        self.add_cleanup, self.get = add_cleanup, get
        self.directory = temp_dir(add_cleanup)
        self.network = Network(add_cleanup, names)
        self.containers = []
        images = build_images(self.directory)
        self.images = {
            "boomerang": images["server"],
            "boomerang-worker": images["worker"],
            "etcd": Image([host_layer(self.directory / "etcd", "etcd"), self.directory / "base"]),
        }

    def hosts(self):
        """The names that the cluster's DNS would serve. A Service leads to its first pod."""
        hosts = {"kubernetes.default.svc.cluster.local": Network.GATEWAY}
        objects = self.get("services,statefulsets")["items"]
        for service in (item for item in objects if item["kind"] == "Service"):
            name, spec = service["metadata"]["name"], service["spec"]
            domain = f"{name}.{service['metadata']['namespace']}.svc.cluster.local"
            for owner in (item for item in objects if item["kind"] == "StatefulSet"):
                if spec["selector"] != owner["spec"]["template"]["metadata"]["labels"]:
                    continue
                gives_pods_dns_names = owner["spec"]["serviceName"] == name
                for pod, address in self.network.addresses.items():
                    if pod.rpartition("-")[0] == owner["metadata"]["name"]:
                        hosts.setdefault(domain, address)
                        if gives_pods_dns_names and spec["publishNotReadyAddresses"]:
                            hosts[f"{pod}.{domain}"] = address
        return hosts

    def secret(self, name):
        data = self.get("secret", name)["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}


class Pod:
    """A running pod with one container. Pods without their own address use the gateway's."""

    def __init__(self, kubelet, pod_object):
        self.kubelet, self.metadata, self.spec = kubelet, pod_object["metadata"], pod_object["spec"]
        self.name, (self.container_spec,) = self.metadata["name"], self.spec["containers"]
        self.volumes = {volume["name"]: self._volume(volume) for volume in self.spec["volumes"]}
        self.start()

    def start(self):
        for spec in self.spec.get("initContainers", []):
            assert self._run(spec).wait() == 0, f"{spec['name']} of {self.name} failed"
        self.container = self._run(self.container_spec)
        self.exec = self.container.exec

    def stop(self):
        self.container.terminate()
        return self.container.wait()

    def _volume(self, volume):
        """Creates a volume's directory, which belongs to root and to the pod's fsGroup."""
        claim = volume.get("persistentVolumeClaim", {}).get("claimName")
        directory = self.kubelet.directory / (claim or f"{self.name}.{volume['name']}")
        directory.mkdir(exist_ok=True)
        os.chown(directory, 0, self.spec["securityContext"]["fsGroup"])
        source = volume.get("secret") or volume.get("configMap")
        directory.chmod(0o2755 if source else 0o2775)
        if source:
            if "secret" in volume:
                data = self.kubelet.secret(source["secretName"])
            else:
                data = self.kubelet.get("configmap", source["name"])["data"]
            for item in source.get("items") or [{"key": key, "path": key} for key in data]:
                (directory / item["path"]).write_text(data[item["key"]])
                (directory / item["path"]).chmod(source["defaultMode"])
        return directory

    def _environment(self, spec):
        env = {}
        for variable in spec["env"]:
            match variable.get("valueFrom"):
                case None:
                    value = expand(variable["value"], env)
                case {"secretKeyRef": {"name": name, "key": key}}:
                    value = self.kubelet.secret(name)[key]
                case {"fieldRef": {"fieldPath": "metadata.name"}}:
                    value = self.name
                case {"fieldRef": {"fieldPath": path}}:
                    label = re.fullmatch(r"metadata\.labels\['(.*)'\]", path)[1]
                    value = self.metadata["labels"].get(label, "")
                case {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi"}}:
                    value = spec["resources"]["limits"]["memory"].removesuffix("Mi")
                case unknown:
                    raise NotImplementedError(unknown)
            env[variable["name"]] = value
        return env

    def _run(self, spec):
        kubelet, env = self.kubelet, self._environment(spec)
        container = Container(
            kubelet.add_cleanup,
            kubelet.directory,
            kubelet.images[spec["image"].split("/")[-1].split(":")[0]],
            self.name,
            entrypoint=[expand(word, env) for word in spec["command"]],
            env=env,
            user="{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"]),
            mounts=[
                (self.volumes[mount["name"]], mount["mountPath"], False)
                for mount in spec["volumeMounts"]
            ],
            read_only=spec["securityContext"]["readOnlyRootFilesystem"],
            network=kubelet.network.namespaces.get(self.name, kubelet.network.gateway),
            hosts=kubelet.hosts(),
        )
        kubelet.containers.append(container)
        return container

    def probe(self, name):
        assert self.container.is_running(), f"{self.name} has exited"
        probe, network = self.container_spec[name], self.kubelet.network
        if "exec" in probe:
            return self.exec(*probe["exec"]["command"], check=False).returncode == 0
        get = probe["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self.container_spec["ports"]}
        url = f"{get['scheme']}://{network.addresses[self.name]}:{ports[get['port']]}{get['path']}"
        curl = ["curl", "--fail", "--insecure", "--noproxy", "*", "--max-time", "10", url]
        return run(*network.gateway.enter, *curl, check=False).returncode == 0

    def wait_for(self, probe):
        until(f"the {probe} of {self.name}", lambda: self.probe(probe))


def expand(text, env):
    """Expands $(NAME) and $$ as Kubernetes does in commands and variables."""
    return re.sub(
        r"\$\$|\$\((\w+)\)", lambda match: env.get(match[1], match[0]) if match[1] else "$", text
    )
