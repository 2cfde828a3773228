"""The banks that take part: their declaration (`codec`), their `registration` and their `retirement`."""
