"""Finds out whether this process still refers to a secret."""

import gc


def is_retained(reversed_secret: str) -> bool:
    """Return whether any reachable text contains a secret. It is passed backwards, so that the test keeps none."""
    gc.collect()
    pending = gc.get_objects()
    seen, secret = set(map(id, pending)), reversed_secret[::-1]
    needles = {str: secret, bytes: secret.encode()}
    seen.add(id(needles))
    while pending:
        found = pending.pop()
        if type(found) in needles and needles[type(found)] in found:
            return True
        # The collector does not list the keys of a dict if all of them are strings.
        for referent in *gc.get_referents(found), *(found if type(found) is dict else ()):
            if id(referent) not in seen:
                seen.add(id(referent))
                pending.append(referent)
    return False
