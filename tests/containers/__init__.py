"""``make test-containers``: build the Dockerfile with buildah, and run the Compose export from that image.

It needs neither a Docker engine nor an image registry. docs/reference/exports.md says what that leaves untested.

image        builds the image, on a base that debootstrap makes
compose      runs the services of a compose.yaml in place of Docker Compose
checks       pays, kills a bank and audits
"""
