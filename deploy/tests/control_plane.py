"""A real Kubernetes control plane: etcd, the API server and some controllers, but no kubelet."""

import atexit
import contextlib
import json
import os
import signal

import httpx
from harness import ROOT, Process, free_port, run, temp_dir, until

CHART = ROOT / "deploy/helm/boomerang"
CONTROLLERS = (
    "statefulset,deployment,replicaset,job,serviceaccount,"
    "garbagecollector,resourcequota,ttl-after-finished"
)
ADMIN_TOKEN = "test"
AUDIT_POLICY = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "rules": [{"level": "Metadata", "userGroups": ["system:serviceaccounts"]}],
}


class ControlPlane:
    """`env` is the environment for kubectl and Helm. `http` is a client with full access."""

    _shared = None

    @classmethod
    def shared(cls):
        """The instance that all test modules use, because starting one is slow."""
        cls._shared = cls._shared or cls()
        return cls._shared

    def __init__(self):
        self._cleanups = contextlib.ExitStack()
        atexit.register(self.stop)
        self.directory = directory = temp_dir(self._cleanups.callback)
        self._etcd, self._port = f"http://127.0.0.1:{free_port()}", free_port()
        self.url = f"https://127.0.0.1:{self._port}"
        self.certificate, self.key = directory / "apiserver.crt", directory / "apiserver.key"
        run("openssl", "genrsa", "-out", directory / "accounts.key", "2048")
        (directory / "tokens.csv").write_text(f"{ADMIN_TOKEN},admin,1,system:masters\n")
        (directory / "audit.json").write_text(json.dumps(AUDIT_POLICY))
        cluster = {"server": self.url, "insecure-skip-tls-verify": True}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": ADMIN_TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        kubeconfig = directory / "kubeconfig"
        kubeconfig.write_text(json.dumps(config))
        self.env = {"PATH": os.environ["PATH"], "HOME": directory, "KUBECONFIG": kubeconfig}
        self.http = httpx.Client(
            base_url=self.url,
            headers={"Authorization": f"Bearer {ADMIN_TOKEN}"},
            verify=False,
            trust_env=False,
            timeout=60,
        )
        self._cleanups.callback(self.http.close)
        self._storage = self._start(
            f"""etcd --listen-client-urls={self._etcd} --advertise-client-urls={self._etcd}
            --listen-peer-urls=http://127.0.0.1:{free_port()}"""
        )
        self.start_api_server()
        self._start(
            f"""kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
            --controllers={CONTROLLERS}"""
        )

    def stop(self):
        ControlPlane._shared = None
        self._cleanups.close()

    def _start(self, command):
        return Process(self._cleanups.callback, *command.split(), cwd=self.directory, env=self.env)

    def start_api_server(self):
        self._api = self._start(
            f"""kube-apiserver --etcd-servers={self._etcd} --secure-port={self._port} --cert-dir=.
            --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none
            --token-auth-file=tokens.csv --authorization-mode=RBAC
            --service-account-issuer=https://test --service-account-key-file=accounts.key
            --service-account-signing-key-file=accounts.key
            --audit-policy-file=audit.json --audit-log-path=audit.log
            --feature-gates=PodTopologyLabelsAdmission=true"""
        )

        def is_ready():
            with contextlib.suppress(httpx.TransportError):
                return self.http.get("/readyz").is_success

        try:
            until("the API server", is_ready)
        except AssertionError as error:
            error.add_note(self._storage.output()[-4000:] + self._api.output()[-4000:])
            raise

    def kill_api_server(self):
        self._api.stop(signal.SIGKILL)

    def request(self, method, path, body=None, missing_ok=False, **params):
        """Returns the response's JSON. With `missing_ok`, returns None for 404."""
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Content-Type": content_type}
        response = self.http.request(method, path, json=body, params=params, headers=headers)
        if missing_ok and response.status_code == 404:
            return None
        assert response.is_success, f"{method} {path}: {response.text}"
        return response.json()

    def audit_log(self):
        """The requests that service accounts have made."""
        lines = (self.directory / "audit.log").read_text().split("\n")[:-1]
        return [json.loads(line) for line in lines]
