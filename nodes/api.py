"""Starts `nodes.http_api` under the name that the units and manifests exported by release 1.0 use."""

from runpy import run_module

if __name__ == "__main__":
    run_module("nodes.http_api", run_name="__main__")
