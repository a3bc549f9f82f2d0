"""Rendering the Helm chart, and running the other programs that check deployment files."""

from __future__ import annotations

import json
import os
import subprocess
import tarfile
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
CHART = DEPLOY / "helm" / "corgi"
RELEASE, NAMESPACE = "mq", "prod"
SERVICE = f"{RELEASE}.{NAMESPACE}.svc.cluster.local"
CLUSTER_ID = "c0" * 16
RELEASE_0_3_0 = "f55f736c"

Manifest = dict[str, Any]
Manifests = dict[tuple[str, str], Manifest]  # by kind and name


def tool(name: str, *arguments: object, stdin: str = "", **environment: str) -> str:
    """Run a program and return its output."""
    words = [name, *map(str, arguments)]
    done = subprocess.run(words, input=stdin, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def render(values: Mapping[str, Any], chart: Path = CHART) -> Manifests:
    options = ("--namespace", NAMESPACE, "--kube-version=1.31.0", "--values=-")
    text = tool("helm", "template", RELEASE, chart, *options, stdin=json.dumps(values))
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text) if one}


def template_of(manifest: Manifest) -> Manifest:
    """Return the pod template of a workload."""
    spec = manifest["spec"]
    return dict((spec["jobTemplate"]["spec"] if "jobTemplate" in spec else spec)["template"])


def unpack_release(folder: Path, *paths: str) -> Path:
    """Write these paths of release 0.3.0 into ``folder``, and return it."""
    done = subprocess.run(["git", "archive", RELEASE_0_3_0, *paths], cwd=ROOT, capture_output=True, check=True)
    with tarfile.open(fileobj=BytesIO(done.stdout)) as archive:
        for member in archive:
            if (content := archive.extractfile(member)) is not None:
                (folder / member.name).parent.mkdir(parents=True, exist_ok=True)
                (folder / member.name).write_bytes(content.read())
    return folder
