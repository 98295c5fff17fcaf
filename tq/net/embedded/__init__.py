"""The client side of the address ``embedded:/DIRECTORY``, which starts the broker as a command."""
