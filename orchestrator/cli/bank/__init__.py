"""`cluster bank`: the commands with which a member bank runs its own business."""
