"""Three nodes, etcd and a proxy, each on a host of its own, which is a network namespace.

This process's namespace routes between the hosts, and drops packets to inject faults. Its own
requests are never dropped. The kernel deletes all namespaces when their processes have exited.
"""

import base64
import collections
import ctypes
import json
import os
import re
import shutil
import ssl
import threading
import urllib.request
from pathlib import Path

from harness import BIN, PASSWORD, ROOT, Process, run, until

NODES = (1, 2, 3)
TCP_PORT = 9973
HTTP_PORT = 9974
CLIENT_PORTS = f"{{ {TCP_PORT}, {HTTP_PORT} }}"
PEER_PORT = 9975
# The files in deploy/proxies expect this name in the nodes' certificates.
PROXY_NAME = "boomerang.internal"
SERVICE_NAME = "service.internal"
SERVICE_ADDRESS = "10.1.0.1"
DNS_CACHE_SECONDS = 30
CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000

RULES = f"""table ip bench {{
    set traffic {{ type ipv4_addr . ipv4_addr; flags dynamic; counter; }}
    chain count {{
        type filter hook forward priority 0
        tcp dport {CLIENT_PORTS} add @traffic {{ ip saddr . ip daddr }}
    }}
    chain bypass {{ type filter hook forward priority 1; }}
    chain fault {{ type filter hook forward priority 1; }}
    chain service {{ type nat hook prerouting priority dstnat; }}
}}"""

NGINX_MAIN = """daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    scgi_temp_path temp;
    uwsgi_temp_path temp;
    include proxies/nginx.conf;
}"""


def node_name(node):
    return f"node-{node}.internal"


def address_set(addresses):
    return f"{{ {', '.join(addresses)} }}"


def replace_rules(chain, rules):
    commands = [f"flush chain bench {chain}", *(f"add rule bench {chain} {rule}" for rule in rules)]
    run("nft", "--file", "-", input="\n".join(commands))


class Testbed:
    def __init__(self, add_cleanup, directory):
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS | CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "cannot create namespaces; run with CAP_SYS_ADMIN")
        # `ip netns` keeps its namespaces in /run. Hide them from the rest of the machine.
        run("mount", "--make-rprivate", "/")
        run("mount", "--types", "tmpfs", "tmpfs", "/run")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        run("nft", "--file", "-", input=RULES)
        self.add_cleanup = add_cleanup
        self.directory = directory
        self.hosts = []
        self.addresses = {node: self.add_host() for node in NODES}
        self.cached_addresses = dict(self.addresses)
        # For each node, the hosts that resolve its name to its current address.
        self.uncached_hosts = {node: [] for node in NODES}
        self.hosts_lock = threading.Lock()
        self.etcd_host = self.add_host()
        self.etcd = f"http://{self.etcd_host}:2379"
        self.proxy_host = self.add_host()
        self.processes = {}
        self.ca = directory / "ca.pem"
        names = [f"--node=node-{node},{node_name(node)},{SERVICE_NAME},{PROXY_NAME}" for node in NODES]
        run(BIN / "boomerang", "certs", "--out", directory, *names)
        self.tls = ssl.create_default_context(cafile=self.ca)
        self.tls.check_hostname = False

    def start(self):
        self.spawn(
            *(self.add_cleanup, self.etcd_host, "etcd", "--data-dir", self.directory / "etcd"),
            *("--listen-client-urls", self.etcd, "--advertise-client-urls", self.etcd),
        )
        for node in NODES:
            self.start_node(node)
        for node in NODES:
            self.wait_until_ready(node)
        self.route_service(NODES)

    def add_host(self):
        """Returns its address, which is also the name of its namespace."""
        subnet = f"10.0.{len(self.hosts) + 1}"
        address = f"{subnet}.2"
        link = f"host{len(self.hosts) + 1}"
        self.hosts.append(address)
        run("ip", "-batch", "-", input=f"""netns add {address}
            link add {link} up type veth peer name eth0 netns {address}
            address add {subnet}.1/24 dev {link}""")
        # With segmentation offload, the rules would see several packets as one large one.
        run("ip", "-netns", address, "-batch", "-", input=f"""link set lo up
            link set eth0 up gso_max_segs 1
            address add {address}/24 dev eth0
            route add default via {subnet}.1""")
        return address

    def write_hosts_files(self, cache_updates=()):
        with self.hosts_lock:
            self.cached_addresses.update(cache_updates)
            for host in self.hosts:
                names = {"localhost": "127.0.0.1", SERVICE_NAME: SERVICE_ADDRESS}
                names[PROXY_NAME] = self.proxy_host
                for node, cached in self.cached_addresses.items():
                    is_current = host in self.uncached_hosts[node]
                    names[node_name(node)] = self.addresses[node] if is_current else cached
                path = self.directory / f"hosts-{host}"
                path.touch()
                # The size stays the same, so a resolver never reads a truncated file.
                with path.open("r+") as file:
                    file.writelines(f"{address:15} {name}\n" for name, address in names.items())

    def spawn(self, add_cleanup, host, *command, **variables):
        self.write_hosts_files()
        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        enter = ("ip", "netns", "exec", host, "sh", "-c", script, self.directory / f"hosts-{host}")
        return Process(add_cleanup, *enter, *command, env={"PATH": os.environ["PATH"], **variables})

    def start_node(self, node):
        files = self.directory / f"node-{node}"
        process = self.spawn(
            *(self.add_cleanup, self.addresses[node], BIN / "boomerang", "serve"),
            *("--node-id", node, "--data-dir", files, "--etcd", self.etcd),
            *("--advertise-host", node_name(node), "--peer-addr", f"0.0.0.0:{PEER_PORT}"),
            *("--tcp-addr", f"0.0.0.0:{TCP_PORT}", "--http-addr", f"0.0.0.0:{HTTP_PORT}"),
            *("--peer-cert", f"{files}.pem", "--peer-key", f"{files}.key", "--peer-ca", self.ca),
            *("--tls-cert", f"{files}.pem", "--tls-key", f"{files}.key"),
            *("--trusted-proxies", self.proxy_host),
            BOOMERANG_ADMIN_PASSWORD=PASSWORD,
        )
        log = self.directory / f"node-{node}-{self.addresses[node]}.log"
        self.add_cleanup(lambda: log.write_text(process.output()))
        self.processes[node] = process

    def start_proxy(self, add_cleanup, program):
        """Runs "nginx" or "haproxy" with an unmodified copy of its file in deploy/proxies."""
        name = f"{program}-{len(self.hosts)}"
        directory = self.directory / name
        files = shutil.copytree(ROOT / "deploy/proxies", directory / "proxies")
        if program == "nginx":
            shutil.copy(self.ca, directory / "boomerang-ca.pem")
            for suffix in ("pem", "key"):
                shutil.copy(self.directory / f"node-1.{suffix}", directory / f"boomerang-proxy.{suffix}")
            (directory / "main.conf").write_text(NGINX_MAIN)
            flags = ("-e", "stderr", "-g", "error_log stderr warn;", "-p", directory, "-c", "main.conf")
        else:
            shutil.copy(self.ca, files / "boomerang-ca.pem")
            flags = ("-db", "-f", files / "haproxy.cfg")
        libraries = os.environ.get("PROXY_LIBRARY_PATH", "")
        process = self.spawn(add_cleanup, self.proxy_host, program, *flags, LD_LIBRARY_PATH=libraries)
        add_cleanup(lambda: (self.directory / f"{name}.log").write_text(process.output()))
        self.wait_until_serving(program, process, self.proxy_host)
        # The Rust client would otherwise follow redirects, and connect to the leaders.
        nodes = address_set(self.addresses.values())
        bypass = f"ip saddr != {self.proxy_host} ip daddr {nodes} tcp dport {CLIENT_PORTS} drop"
        replace_rules("bypass", [bypass])
        add_cleanup(replace_rules, "bypass", [])

    def request(self, method, path, body=None, host=None):
        """Calls the REST API as the administrator, and returns the response's body."""
        credentials = base64.b64encode(f"admin:{PASSWORD}".encode()).decode()
        request = urllib.request.Request(
            f"https://{host or self.addresses[1]}:{HTTP_PORT}{path}",
            data=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Basic {credentials}", "Content-Type": "application/json"},
            method=method,
        )
        handlers = (urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.tls))
        with urllib.request.build_opener(*handlers).open(request, timeout=30) as response:
            return response.read()

    def call(self, method, path, body=None, host=None):
        """Retries the request until it succeeds, and parses the response."""
        return json.loads(until(f"{method} {path}", lambda: self.request(method, path, body, host)))

    def wait_until_ready(self, node):
        self.wait_until_serving(f"node {node}", self.processes[node], self.addresses[node])

    def wait_until_serving(self, name, process, host):
        def is_ready():
            assert process.child.poll() is None, f"{name} exited:\n{process.output()[-2000:]}"
            return self.request("GET", "/readyz", host=host) is not None

        until(f"{name} to be ready", is_ready)

    def route_service(self, nodes):
        """Like kube-proxy, sends each new connection to a random one of the nodes."""
        targets = ", ".join(f"{index}: {self.addresses[node]}" for index, node in enumerate(nodes))
        choice = f"numgen random mod {len(nodes)} map {{ {targets} }}"
        replace_rules("service", [f"ip daddr {SERVICE_ADDRESS} dnat to {choice}"])

    def drop_packets(self, routes, condition=""):
        """Drops packets that meet an nftables condition. A route is (sources, destinations)."""
        rules = [
            f"ip saddr {address_set(sources)} ip daddr {address_set(destinations)} {condition} counter drop"
            for sources, destinations in routes
        ]
        replace_rules("fault", rules)

    def stop_dropping(self):
        """Returns the number of packets that were dropped."""
        listing = run("nft", "list", "chain", "bench", "fault").stdout
        replace_rules("fault", [])
        return sum(map(int, re.findall(r"counter packets (\d+)", listing)))

    def take_traffic(self):
        """Counts the packets to client ports since the last call, by source and destination."""
        listing = json.loads(run("nft", "--json", "list", "set", "bench", "traffic").stdout)
        run("nft", "flush", "set", "bench", "traffic")
        traffic = collections.defaultdict(collections.Counter)
        for entry in listing["nftables"][-1]["set"].get("elem", []):
            source, destination = entry["elem"]["val"]["concat"]
            traffic[source][destination] = entry["elem"]["counter"]["packets"]
        return traffic

    def restart_on_new_address(self, node, informed_peers):
        """Replaces the node like a pod. Only it and `informed_peers` resolve its new address."""
        self.route_service([other for other in NODES if other != node])
        status = self.processes[node].stop()
        assert status == 0, f"node {node} exited with {status} after SIGTERM"
        old_address = self.addresses[node]
        self.addresses[node] = self.add_host()
        self.uncached_hosts[node] = [self.addresses[other] for other in (node, *informed_peers)]
        run("ip", "route", "add", "blackhole", old_address)
        update = {node: self.addresses[node]}
        expiry = threading.Timer(DNS_CACHE_SECONDS, self.write_hosts_files, [update])
        self.add_cleanup(expiry.cancel)
        expiry.start()
        self.start_node(node)
        self.wait_until_ready(node)
        self.route_service(NODES)
