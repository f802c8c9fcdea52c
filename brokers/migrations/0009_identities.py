from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("brokers", "0008_event_queue"),)

    operations = (
        migrations.CreateModel(
            name="DatabaseIdentity",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, verbose_name="ID", serialize=False
                    ),
                ),
                ("location", models.TextField()),
                ("generation", models.PositiveBigIntegerField(default=0)),
            ],
            options={"default_permissions": ()},
        ),
        migrations.AddField(
            model_name="operation",
            name="cluster_uid",
            field=models.TextField(
                db_default="", default="", help_text="The cluster's ID at the confirmation."
            ),
        ),
    )
