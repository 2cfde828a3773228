"""Converts the login providers in cluster.yaml to the messages that the gateway receives."""

from pathlib import Path

from interbank.v1 import admin_pb2 as pb
from nodes.common.errors import CommandError
from orchestrator.config.schema import OidcConfig
from orchestrator.config.topology import ClusterConfig


def declare_provider(config: ClusterConfig, name: str, oidc: OidcConfig) -> pb.DeclaredProvider:
    """Return a provider's settings, including the contents of its secret and CA files. Raises `CommandError`."""

    def read(path: Path | None) -> str:
        if path is None:
            return ""
        try:
            text = (config.folder.root / path).read_text(errors="replace").strip()
        except OSError as error:
            raise CommandError(
                f"cannot read {path}, which is required for the login provider of {name}: {error.strerror}; put"
                f" the file into {config.folder.root}"
            ) from error
        if not text:
            raise CommandError(f"{path}, which is required for the login provider of {name}, is empty")
        return text

    settings = oidc.model_dump(exclude={"client_secret_file", "ca"}, exclude_defaults=True)
    return pb.DeclaredProvider(
        name=name, client_secret=read(oidc.client_secret_file), ca=read(oidc.ca), **settings
    )
