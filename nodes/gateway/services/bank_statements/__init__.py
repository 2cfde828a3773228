"""The import of a real bank's statements, whose transfers top up the members' accounts."""
