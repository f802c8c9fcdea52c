from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("brokers", "0010_celery_tasks"),)

    operations = (
        migrations.AddField(
            model_name="operation",
            name="in_flight",
            field=models.JSONField(
                help_text="The IDs of the messages that may have been published since the last checkpoint.",
                null=True,
            ),
        ),
        migrations.AddField(
            model_name="operation",
            name="possible_duplicates",
            field=models.PositiveBigIntegerField(
                db_default=0, default=0, help_text="Copies that may repeat those of an interrupted attempt."
            ),
        ),
    )
