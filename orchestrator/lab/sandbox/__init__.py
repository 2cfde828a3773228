"""Sandboxes: disposable clusters for tests written in any language.

The nodes have no sandbox mode. Everything that only a sandbox offers is served by the *sandbox proxy*, an HTTP
server in front of the ordinary HTTP API.

files      prepares a sandbox's directory
lifecycle  starts, keeps and removes a sandbox
server     the proxy's sockets and TLS
proxy      forwards requests, and serves the routes under /v1/test/
faults     makes a real fault hit one payment
customers  test customers, and their approvals
clock      the test clock
state      what those routes share
"""
