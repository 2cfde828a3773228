"""The first migration."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """Creates the table of `KeySequence`."""

    initial = True

    operations = [
        migrations.CreateModel(
            name="KeySequence",
            fields=[
                (
                    "id",
                    models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID"),
                ),
                ("prefix", models.CharField(max_length=100, unique=True)),
                ("number", models.PositiveIntegerField(default=1)),
            ],
        ),
    ]
