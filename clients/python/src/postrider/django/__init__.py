"""A Django app. Add "postrider.django" to INSTALLED_APPS, and `migrate` creates the tables."""
