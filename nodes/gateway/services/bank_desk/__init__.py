"""What a member bank asks of the gateway with its own certificate."""
