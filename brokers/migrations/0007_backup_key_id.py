from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("brokers", "0006_cluster_color"),
    ]

    operations = [
        migrations.AddField(
            model_name="backup",
            name="key_id",
            field=models.CharField(
                blank=True,
                db_default="",
                default="",
                help_text="ID of the signing key. Empty if unknown.",
                max_length=16,
            ),
        ),
    ]
