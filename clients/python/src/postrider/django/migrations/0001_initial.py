"""Keeps a name that `django_migrations` may have. `0001_squashed_0003` replaces it."""

from django.db import migrations


class Migration(migrations.Migration):
    initial = True
