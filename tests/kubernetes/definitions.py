"""Prints CustomResourceDefinitions for the kinds that the chart uses from other operators.

The operators' own files are in no package registry, so the schemas come from Python models that
were generated from them. This runs in the environment from `make crd-schemas`.
"""

import importlib
import json

KINDS = {
    ("keda.sh", "v1alpha1", "keda"): ("ScaledObject", "TriggerAuthentication"),
    ("cert-manager.io", "v1", "cert_manager"): ("Certificate", "Issuer"),
    ("monitoring.coreos.com", "v1", "prometheus_operator"): ("PrometheusRule", "ServiceMonitor"),
}
_COPIED_KEYWORDS = ("type", "required", "enum", "pattern", "minimum", "maximum", "minLength")


def structural(schema, named):
    """Convert a JSON schema to the subset that Kubernetes accepts, without references or unions."""
    if "$ref" in schema:
        return structural(named[schema["$ref"].rpartition("/")[2]], named)
    if "anyOf" in schema:
        options = [option for option in schema["anyOf"] if option.get("type") != "null"]
        if len(options) > 1:
            return {"x-kubernetes-int-or-string": True}
        return structural(options[0], named)
    converted = {keyword: schema[keyword] for keyword in _COPIED_KEYWORDS if keyword in schema}
    if "items" in schema:
        converted["items"] = structural(schema["items"], named)
    if schema.get("properties"):
        fields = schema["properties"].items()
        converted["properties"] = {name: structural(field, named) for name, field in fields}
    elif isinstance(schema.get("additionalProperties"), dict):
        converted["additionalProperties"] = structural(schema["additionalProperties"], named)
    elif schema.get("type", "object") == "object":
        converted["x-kubernetes-preserve-unknown-fields"] = True
    return converted


def definition(group, version, package, kind):
    model = getattr(importlib.import_module(f"cloudcoil.models.{package}.{version}"), kind)
    schema = model.model_json_schema(by_alias=True)
    spec = structural(schema["properties"]["spec"], schema["$defs"])
    root = {"type": "object", "properties": {"spec": spec}}
    plural = f"{kind.lower()}s"
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [
                {
                    "name": version,
                    "served": True,
                    "storage": True,
                    "schema": {"openAPIV3Schema": root},
                }
            ],
        },
    }


if __name__ == "__main__":
    print(json.dumps([definition(*api, kind) for api, kinds in KINDS.items() for kind in kinds]))
