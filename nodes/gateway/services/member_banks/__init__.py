"""The banks that take part: their `settings` and `codec`, their `registration` and their `retirement`."""
