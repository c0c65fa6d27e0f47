"""Consumers that know nothing of Postrider read what the real relay has sent."""
