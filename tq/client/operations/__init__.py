"""The client's methods, written as generators that both the blocking and the asynchronous client run."""
