"""What a member bank does from its own directory, with only its certificate."""
