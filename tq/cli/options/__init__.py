"""Options and argument parsing that several commands share."""
