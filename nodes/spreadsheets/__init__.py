"""Gives meaning to the rows of the lists that staff upload or pass to a command. `interbank.lists` reads them."""
