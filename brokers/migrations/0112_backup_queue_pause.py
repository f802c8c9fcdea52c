"""Record the pause of a queue that is recovered from an archive."""

from django.db import migrations, models


class Migration(migrations.Migration):

    dependencies = [
        ('brokers', '0111_deleted_queues'),
    ]

    operations = [
        migrations.AddField(
            model_name='backupqueue',
            name='pause',
            field=models.JSONField(help_text="An operator's pause, as recovered from an archive.", null=True),
        ),
    ]
