"""The packages of the code that other languages generate from the .proto files."""

from importlib import import_module
from importlib.resources import files


def test_every_proto_file_names_the_go_and_java_packages_that_clients_import():
    modules = [import_module(f"interbank.v1.{path.stem}") for path in files("interbank.v1").glob("*_pb2.py")]
    declared = [module.DESCRIPTOR.GetOptions() for module in modules]
    packages = {(options.go_package, options.java_package) for options in declared}
    assert packages == {("interbank/v1;interbankv1", "interbank.v1")}
