"""Validates Kubernetes manifests."""

import importlib
from typing import Any, Final

from cloudcoil.resources import get_model

MODELS: Final = ("kubernetes.apps.v1", "keda.v1alpha1", "prometheus_operator.v1")


def assert_valid(resource: dict[str, Any]) -> None:
    """Compare with the schemas of Kubernetes, KEDA and the Prometheus operator; unknown fields are errors."""
    for name in MODELS:
        importlib.import_module(f"cloudcoil.models.{name}")
    get_model(resource["kind"], api_version=resource["apiVersion"]).model_validate(resource, extra="forbid")
