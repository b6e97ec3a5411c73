#!/usr/bin/env python3
"""Check the Python package or the chart against their released interfaces.

Usage: tests/frozen/interfaces.py python|chart

As in tests/support/frozen.rs, an interface is a set of facts that must stay true, and
QUORATE_FREEZE names a version to record.
"""

import dataclasses
import importlib
import inspect
import json
import os
import subprocess
import sys
import typing
from collections.abc import Iterator
from enum import Enum
from pathlib import Path
from types import UnionType
from typing import Any
from unittest.mock import MagicMock

ROOT = Path(__file__).resolve().parents[2]
FROZEN = ROOT / "tests/frozen"
CHART = ROOT / "deploy/helm/quorate"
# The first version with a Python package and a chart.
FIRST = 4

# Defaults that a release may tune.
TUNABLE = ("image.", "resources.", "backup.resources.", "jobs.resources.")
# What Kubernetes refuses to change, or what a running cluster depends on.
FIXED = {
    "StatefulSet": ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"),
    "Service": ("selector", "clusterIP"),
    "Certificate": ("secretName", "commonName"),
}
FIXED_VARIABLES = ("QUORATE_DATA_DIR", "QUORATE_NAME", "QUORATE_ADVERTISE")
OTHER_OPTIONS = {
    "tls": {"source": "certManager"},
    "storage": {"size": "1Ti", "className": "fast"},
    "fullnameOverride": "db",
    "podLabels": {"team": "a"},
    "backup": {"enabled": True, "existingClaim": "safe"},
    "monitoring": {"serviceMonitor": {"enabled": True}, "alerts": {"enabled": True}},
}


def function_facts(path: str, function: Any) -> Iterator[str]:
    if inspect.iscoroutinefunction(inspect.unwrap(function)):
        yield f"{path} is awaited"
        # Only `opens` wraps a coroutine function in a plain one.
        if not inspect.iscoroutinefunction(function):
            yield f"{path} works in async with"
    else:
        yield f"{path} is not awaited"
    required = []
    for position, it in enumerate(inspect.signature(function).parameters.values()):
        if it.kind in (it.VAR_POSITIONAL, it.VAR_KEYWORD):
            yield f"{path} takes {it.kind.description} arguments"
        elif it.name != "self":
            if it.kind != it.KEYWORD_ONLY:
                yield f"{path} takes {it.name} at {position}"
            if it.kind != it.POSITIONAL_ONLY:
                yield f"{path} takes {it.name} by name"
            if it.default is it.empty:
                required.append(it.name)
            else:
                yield f"{path} defaults {it.name} to {it.default!r}"
    yield f"{path} requires only {json.dumps(sorted(required))}"


def class_facts(path: str, cls: type) -> Iterator[str]:
    # Only the package constructs the other classes.
    if dataclasses.is_dataclass(cls):
        yield from function_facts(path, cls)
    for base in cls.__mro__:
        if base is not cls and issubclass(base, Exception):
            yield f"{path} is caught as {base.__name__}"
        if base.__module__.partition(".")[0] != "quorate":
            continue
        for name in {*vars(base), *inspect.get_annotations(base)}:
            member = getattr(cls, name, None)
            # Those that dataclasses generate differ between versions of Python.
            is_special = name.endswith("__") and name != "__init__" and inspect.isfunction(member)
            if is_special and inspect.getfile(getattr(cls, name)).startswith(str(ROOT / "crates")):
                yield f"{path}.{name} exists"
            elif not name.startswith("_"):
                yield from python_facts(f"{path}.{name}", member)


def python_facts(path: str, item: Any) -> Iterator[str]:
    yield f"{path} exists"
    if inspect.ismodule(item):
        for name in item.__all__:
            yield from python_facts(f"{path}.{name}", getattr(item, name))
    elif typing.get_origin(item) in (typing.Literal, typing.Union, UnionType):
        for part in typing.get_args(item):
            for choice in typing.get_args(part) or [part]:
                yield f"{path} allows {getattr(choice, '__name__', repr(choice))}"
    elif inspect.isclass(item):
        yield from class_facts(path, item)
    elif inspect.isroutine(item):
        yield from function_facts(path, item)
    elif isinstance(item, Enum | str | int):
        yield f"{path} is {getattr(item, 'value', item)!r}"
    else:
        yield f"{path} is an attribute"


def python(_released: set[str]) -> Iterator[str]:
    # The extension is private, so a stand-in saves building it.
    sys.modules["quorate._native"] = MagicMock()
    sys.path.insert(0, str(ROOT / "crates/python"))
    sys.dont_write_bytecode = True
    return python_facts("quorate", importlib.import_module("quorate"))


def schema_facts(path: str, schema: dict[str, Any], default: Any) -> Iterator[str]:
    yield f"{path} exists"
    types = schema.get("type", [])
    for choice in [types] if isinstance(types, str) else types:
        yield f"{path} allows any {choice}" if "enum" not in schema else f"{path} is a {choice}"
    for choice in schema.get("enum", []):
        yield f"{path} allows {json.dumps(choice)}"
    defaults = default if isinstance(default, dict) else {}
    children = dict(schema.get("properties", {}))
    if types == "object":
        required = sorted(set(schema.get("required", [])) - set(defaults))
        yield f"{path} requires only {json.dumps(required)}"
        if (others := schema.get("additionalProperties", True)) is not False:
            children["*"] = {} if others is True else others
    if "items" in schema:
        children["[]"] = schema["items"]
    for name, child in children.items():
        yield from schema_facts(f"{path}.{name}", child, defaults.get(name))


def default_facts(path: str, values: dict[str, Any]) -> Iterator[str]:
    for name, value in values.items():
        if isinstance(value, dict):
            yield from default_facts(f"{path}{name}.", value)
        elif not path.startswith(TUNABLE):
            yield f"values.{path}{name} defaults to {json.dumps(value, sort_keys=True)}"


def object_facts(item: dict[str, Any]) -> Iterator[str]:
    kind, spec = item["kind"], item.get("spec", {})
    yield "exists"
    for field in FIXED.get(kind, ()):
        yield f"has {field} {json.dumps(spec.get(field), sort_keys=True)}"
    if kind == "Service":
        yield from (f"has the port {it['name']} {it['port']}" for it in spec["ports"])
    elif kind == "Secret":
        yield from (f"has the key {it}" for it in item.get("data", {}) | item.get("stringData", {}))
    elif kind == "StatefulSet":
        node = spec["template"]["spec"]["containers"][0]
        for it in node["env"] + node["volumeMounts"]:
            if it["name"] in (*FIXED_VARIABLES, "data"):
                yield f"gives its nodes {json.dumps(it, sort_keys=True)}"


def chart(released: set[str]) -> Iterator[str]:
    import yaml  # type: ignore[import-untyped]

    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    schema = json.loads((CHART / "values.schema.json").read_text())
    yield from schema_facts("values", schema, defaults)
    yield from default_facts("", defaults)
    # A release is checked with the values that it recorded.
    examples = dict(it.split(" renders from ") for it in released if " renders from " in it) or {
        "defaults": json.dumps(defaults),
        "options": json.dumps(yaml.safe_load((ROOT / "tests/kubernetes/options.yaml").read_text())),
        "others": json.dumps(OTHER_OPTIONS),
    }
    for name, values in examples.items():
        command = ["helm", "template", "q", str(CHART), "--namespace=default", "--values=-"]
        text = subprocess.check_output(command, input=values, text=True)
        yield f"{name} renders from {values}"
        for item in filter(None, yaml.safe_load_all(text)):
            if item["kind"] not in ("Job", "Pod"):
                subject = f"{name}: {item['kind']} {item['metadata']['name']}"
                yield from (f"{subject} {fact}" for fact in object_facts(item))


def broken(released: set[str], now: set[str]) -> Iterator[str]:
    """Yield the facts that no longer hold. Requiring less is compatible."""
    required = dict(it.split(" requires only ") for it in now if " requires only " in it)
    for fact in sorted(released - now):
        path, _, names = fact.partition(" requires only ")
        if path not in required or not set(json.loads(required[path])) <= set(json.loads(names)):
            yield fact


def main() -> None:
    kind = " ".join(sys.argv[1:])
    facts = {"python": python, "chart": chart}.get(kind) or sys.exit(__doc__)
    if name := os.environ.get("QUORATE_FREEZE"):
        if (FROZEN / name / "COMMIT").exists():
            sys.exit(f"QUORATE_FREEZE: {name} is already frozen")
        (FROZEN / name).mkdir(exist_ok=True)
        (FROZEN / name / f"{kind}.txt").write_text("\n".join(sorted(set(facts(set())))) + "\n")
    for version in sorted(FROZEN.glob("interface-*")):
        if int(version.name.removeprefix("interface-")) >= FIRST:
            file = version / f"{kind}.txt"
            released = set(file.read_text().splitlines()) or sys.exit(f"{file} is empty")
            if lost := "\n".join(broken(released, set(facts(released)))):
                sys.exit(f"error: frozen in {file} but no longer true:\n{lost}")


if __name__ == "__main__":
    main()
