"""A stall's tills: what a till may see (`view`), the `undo` of its last sale, and the stall's `takings`."""
