"""Lists the software in the released programs. Run it from the repository root.

Usage: sbom.py SBOM NOTICES

Writes a CycloneDX 1.5 software bill of materials to SBOM, and the third-party license texts to
NOTICES. Both leave out tools that only run during the build, such as procedural macros.
"""

import base64
import json
import os
import re
import subprocess
import sys
import time
import uuid
from collections import defaultdict
from pathlib import Path
from urllib.parse import quote

RELEASE_ARGS = re.search(r"^RELEASE_ARGS := (.*)", Path("Makefile").read_text(), re.M)[1]
RELEASE_FEATURES = re.search(r"--features \S+", RELEASE_ARGS)[0]
# C and C++ libraries by the crate that contains them: name, GitHub repository, license and license
# files. The crate's version ends with the library's.
BUNDLED = {
    "librocksdb-sys": (
        "rocksdb",
        "facebook/rocksdb",
        "Apache-2.0 AND BSD-3-Clause",
        ["rocksdb/LICENSE.Apache", "rocksdb/LICENSE.leveldb"],
    ),
    "lz4-sys": ("lz4", "lz4/lz4", "BSD-2-Clause", ["liblz4/lib/LICENSE"]),
    "tikv-jemalloc-sys": ("jemalloc", "jemalloc/jemalloc", "BSD-2-Clause", ["jemalloc/COPYING"]),
    "zstd-sys": ("zstd", "facebook/zstd", "BSD-3-Clause", ["zstd/LICENSE"]),
}
# License files of the panel's packages. They are copies, so that packaging does not need Node.js.
PANEL_LICENSES = {
    "@tanstack/query-core": "deploy/licenses/tanstack-query.txt",
    "@tanstack/react-query": "deploy/licenses/tanstack-query.txt",
    "react": "deploy/licenses/react.txt",
    "react-dom": "deploy/licenses/react.txt",
    "scheduler": "deploy/licenses/react.txt",
}
LICENSE_FILE = re.compile(r"licen[sc]e|copying|copyright|notice|unlicense", re.I)
APPLICATION = "application"

components = {}
dependencies = defaultdict(set)
# The components that each license text applies to.
notices = defaultdict(list)


def output(command):
    return subprocess.check_output(command.split(), text=True)


def add(purl, name, version, expression, parent, texts=(), digest=None):
    """Records a dependency of `parent`. `purl` is its package URL, and `expression` its license."""
    dependencies[parent].add(purl)
    if purl in components:
        return
    components[purl] = {
        "type": "library",
        "bom-ref": purl,
        "name": name,
        "version": version,
        "purl": purl,
        "licenses": [{"expression": expression}],
    }
    if digest:
        components[purl]["hashes"] = [{"alg": digest[0], "content": digest[1]}]
    for text in texts:
        notices[text.strip()].append(f"{name} {version} ({expression})")


def read(paths):
    return [Path(path).read_text(encoding="utf-8", errors="replace") for path in paths]


def reference_only(expression, authors):
    """The notice of a package that was published without a license file."""
    return f"Copyright {authors}. Licensed under {expression}, whose text is elsewhere in this file."


def add_crate(package, parent, checksum):
    name, version = package["name"], package["version"]
    purl = f"pkg:cargo/{name}@{quote(version)}"
    # Old crates write "MIT/Apache-2.0".
    expression = re.sub(r" */ *", " OR ", package["license"])
    directory = Path(package["manifest_path"]).parent
    texts = []
    # The workspace's own crates have no source, and need no notice.
    if package["source"]:
        texts = read(sorted(f for f in directory.iterdir() if f.is_file() and LICENSE_FILE.match(f.name)))
        texts = texts or [reference_only(expression, ", ".join(package["authors"]) or f"the {name} authors")]
    add(purl, name, version, expression, parent, texts, checksum and ("SHA-256", checksum))
    if name in BUNDLED:
        library, repository, expression, files = BUNDLED[name]
        version = re.search(r"\+.*?(\d+\.\d+\.\d+)", version)[1]
        tag = version if library == "jemalloc" else f"v{version}"
        add(f"pkg:github/{repository}@{tag}", library, version, expression, purl, read(directory / f for f in files))
    return purl


def add_crates(host):
    """Returns the version of the workspace."""
    # `cargo metadata` has the details, but only `cargo tree` resolves features as the build does.
    metadata = json.loads(output(f"cargo metadata --locked --format-version 1 {RELEASE_FEATURES} --filter-platform {host}"))
    packages = {(package["name"], package["version"]): package for package in metadata["packages"]}
    locked = re.findall(r'name = "(.*)"\nversion = "(.*)"\nsource = .*\nchecksum = "(.*)"', Path("Cargo.lock").read_text())
    checksums = {(name, version): checksum for name, version, checksum in locked}
    tree = output(f"cargo tree --locked --color never --edges normal,no-proc-macro --prefix depth {RELEASE_ARGS}")
    ancestors = [APPLICATION]
    for depth, name, version in re.findall(r"^(\d+)(\S+) v(\S+)", tree, re.M):
        del ancestors[int(depth) + 1 :]
        ancestors.append(add_crate(packages[name, version], ancestors[-1], checksums.get((name, version))))
    return next(version for name, version in packages if name == "boomerang")


def add_panel():
    for path, package in json.loads(Path("web/package-lock.json").read_text())["packages"].items():
        if not path or package.get("dev") or package.get("devOptional"):
            continue
        name, version = path.rsplit("node_modules/", 1)[1], package["version"]
        if name not in PANEL_LICENSES:
            sys.exit(f"error: copy the license of {name} to deploy/licenses, and list it in {sys.argv[0]}")
        digest = ("SHA-512", base64.b64decode(package["integrity"].removeprefix("sha512-")).hex())
        texts = read([PANEL_LICENSES[name]])
        add(f"pkg:npm/{quote(name)}@{version}", name, version, package["license"], APPLICATION, texts, digest)


def main(sbom_path, notices_path):
    rustc = dict(re.findall(r"^(host|release): (.*)", output("rustc -vV"), re.M))
    version = add_crates(rustc["host"])
    add_panel()
    expression = "MIT OR Apache-2.0"
    texts = [reference_only(expression, "The Rust Project Contributors")]
    add(f"pkg:github/rust-lang/rust@{rustc['release']}", "rust-std", rustc["release"], expression, APPLICATION, texts)

    bom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "timestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"]))),
            "component": {
                "type": "application",
                "bom-ref": APPLICATION,
                "name": "boomerang",
                "version": version,
                "licenses": [{"expression": "Apache-2.0"}],
                "properties": [{"name": "target", "value": rustc["host"]}],
            },
        },
        "components": [components[purl] for purl in sorted(components)],
        "dependencies": [{"ref": ref, "dependsOn": sorted(dependencies[ref])} for ref in [APPLICATION, *sorted(components)]],
    }
    # Derived from the content, so that the file is reproducible.
    bom["serialNumber"] = uuid.uuid5(uuid.NAMESPACE_OID, json.dumps(bom)).urn
    Path(sbom_path).write_text(json.dumps(bom, indent=2) + "\n")

    sections = sorted("\n".join(sorted(set(users))) + f"\n\n{text}\n" for text, users in notices.items())
    heading = "Boomerang includes the following software. Each list of packages is followed by its license.\n"
    Path(notices_path).write_text(f"\n{'=' * 100}\n".join([heading, *sections]), encoding="utf-8")


main(*sys.argv[1:])
