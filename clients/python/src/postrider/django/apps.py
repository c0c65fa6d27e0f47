"""Names the app."""

from django.apps import AppConfig


class PostriderConfig(AppConfig):
    name = "postrider.django"
    label = "postrider"
