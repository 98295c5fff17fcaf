"""A shop that takes orders, charges them, sends mail and reports its sales."""
