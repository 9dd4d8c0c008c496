"""Validates the custom resources on stdin. It runs in the environment from `make crd-schemas`."""

import importlib
import json
import sys

MODULES = {
    "keda.sh/v1alpha1": "keda.v1alpha1",
    "cert-manager.io/v1": "cert_manager.v1",
    "monitoring.coreos.com/v1": "prometheus_operator.v1",
}

if __name__ == "__main__":
    for resource in json.load(sys.stdin):
        module = importlib.import_module(f"cloudcoil.models.{MODULES[resource['apiVersion']]}")
        model = getattr(module, resource["kind"])
        model.model_validate(resource, extra="forbid", by_alias=True, by_name=False)
        print(resource["kind"])
