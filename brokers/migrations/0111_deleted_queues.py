"""Add the index of the queue deletions that an archive has seen."""

import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("brokers", "0110_conventional_field_names"),
    ]

    operations = [
        migrations.CreateModel(
            name="DeletedQueue",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("group", models.PositiveBigIntegerField(help_text="ID of the queue's Raft group.")),
                ("vhost", models.CharField(max_length=255)),
                ("name", models.CharField(max_length=255)),
                ("deleted", models.DateTimeField(help_text="When the archiver found the queue missing.")),
                (
                    "last_archived",
                    models.FloatField(help_text="The last archived Unix time at which the queue existed."),
                ),
                (
                    "archive",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="deletions",
                        to="brokers.archive",
                    ),
                ),
            ],
            options={
                "ordering": ("-deleted", "-pk"),
                "constraints": [
                    models.UniqueConstraint(fields=("archive", "group"), name="one_deletion_a_group")
                ],
            },
        ),
    ]
