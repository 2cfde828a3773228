"""Parses and encodes the messages that only the gateway uses. `nodes.wire` contains the shared codecs."""
