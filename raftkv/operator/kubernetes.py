"""The Kubernetes API, with objects as plain dictionaries. This is the only module that talks to it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from http import HTTPStatus
from typing import Any, Final

import httpx2
from lightkube import ApiError, Client, KubeConfig
from lightkube import ConfigError as KubeConfigError
from lightkube.generic_resource import GenericNamespacedResource, create_api_info
from lightkube.types import CascadeType, PatchType

from raftkv.errors import ConfigError
from raftkv.operator.objects import API_VERSIONS
from raftkv.operator.spec import API_VERSION, Json

MANAGER: Final = "raftkv-operator"
ALL_NAMESPACES: Final = "*"
TIMEOUT_S: Final = 5.0


class KubernetesError(Exception):
    """A request failed. ``code`` is the HTTP status, or 0 if there was no reply."""

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code


def plural(kind: str) -> str:
    return f"{kind.lower()}s"


@cache
def _resource(kind: str, subresource: str | None = None) -> Any:
    group, _, version = API_VERSIONS.get(kind, API_VERSION).rpartition("/")
    info = replace(create_api_info(group, version, kind, plural(kind)), action=subresource)
    return type(kind, (GenericNamespacedResource,), {"_api_info": info})


@contextmanager
def _request(what: str, *, missing_ok: bool = False) -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        if not (missing_ok and error.status.code == HTTPStatus.NOT_FOUND):
            raise KubernetesError(f"cannot {what}: {error.status.message}", error.status.code or 0) from None
    except httpx2.HTTPError as error:
        raise KubernetesError(f"cannot {what}: {error or type(error).__name__}") from None


class Kubernetes:
    """A client that threads can share. Its methods raise KubernetesError."""

    def __init__(self, context: str = "") -> None:
        """Use a context of the kubeconfig, or else the pod's service account. Raises ConfigError."""
        try:
            config = KubeConfig.from_env().get(context) if context else KubeConfig.from_service_account().get()
        except KubeConfigError as error:
            raise ConfigError(
                f"no access to Kubernetes ({error}); outside a pod, name a kubeconfig's --context"
            ) from None
        self._client: Any = Client(config, field_manager=MANAGER, timeout=httpx2.Timeout(TIMEOUT_S))
        self.namespace: str = self._client.namespace

    def get(self, kind: str, namespace: str, name: str) -> Json | None:
        try:
            with _request(f"read the {kind} {name}"):
                return dict(self._client.get(_resource(kind), name, namespace=namespace))
        except KubernetesError as error:
            if error.code != HTTPStatus.NOT_FOUND:
                raise
            return None

    def list(self, kind: str, namespace: str, labels: dict[str, str] | None = None) -> list[Json]:
        about = {"apiVersion": API_VERSIONS.get(kind, API_VERSION), "kind": kind}  # which the items of a list lack
        with _request(f"list {plural(kind)}"):
            return [about | item for item in self._client.list(_resource(kind), namespace=namespace, labels=labels)]

    def create(self, body: Json) -> None:
        with _request(f"create a {body['kind']}"):
            self._client.create(_resource(body["kind"])(body))

    def apply(self, body: Json, subresource: str | None = None) -> None:
        kind, name, namespace = body["kind"], body["metadata"]["name"], body["metadata"]["namespace"]
        resource = _resource(kind, subresource)
        with _request(f"write the {kind} {name}"):
            self._client.patch(resource, name, body, namespace=namespace, patch_type=PatchType.APPLY, force=True)

    def patch(self, kind: str, namespace: str, name: str, fields: Json) -> None:
        with _request(f"change the {kind} {name}", missing_ok=True):
            self._client.patch(_resource(kind), name, fields, namespace=namespace, patch_type=PatchType.MERGE)

    def delete(self, kind: str, namespace: str, name: str, *, orphan: bool = False) -> None:
        """Delete an object. It stays visible until its pods are gone, or with ``orphan`` released."""
        has_pods = kind in {"Job", "StatefulSet"}
        cascade = CascadeType.ORPHAN if orphan else CascadeType.FOREGROUND if has_pods else None
        with _request(f"delete the {kind} {name}", missing_ok=True):
            self._client.delete(_resource(kind), name, namespace=namespace, cascade=cascade)
