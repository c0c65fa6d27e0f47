# Makes the Django project that docs/languages/python.md assumes, and runs the page's blocks.
python -m venv --without-pip venv
export PIP_NO_INDEX=1 PIP_FIND_LINKS="$CACHE/wheels" PIP_PYTHON="$PWD/venv/bin/python"
. venv/bin/activate
. ./install.sh
python -c "import postrider.aio, postrider.cosmos" # No driver is installed yet.
pip install --no-compile django 'psycopg[binary]'

mv project/urls.py .
rmdir project
django-admin startproject project .
touch shop/__init__.py
cat >> project/settings.py <<END
INSTALLED_APPS += ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "$PGDATABASE"}}
END
cat > shop/models.py <<END
from django.db import models

class Order(models.Model):
    total = models.IntegerField()

class Shipment(models.Model):
    order_id = models.IntegerField()
END
python manage.py makemigrations shop

cat settings.py >> project/settings.py
mv postrider.toml later.toml # The reader has none yet.
. ./migrate.sh
python manage.py test shop.tests.OrderTest
cat urls.py >> project/urls.py

sed "s/8080/$PORT/" later.toml > postrider.toml
printf '[admin]\nlisten = "off"\n' >> postrider.toml
. <(sed "s/8080/$PORT/" run.sh)
timeout 200 sh -c 'until [ "$(psql -XAtc "SELECT count(*) FROM shop_shipment")" = 1 ]; do sleep 0.1; done'
kill $!
wait $!
