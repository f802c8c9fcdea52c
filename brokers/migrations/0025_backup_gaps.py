"""Record the messages of a stream that a backup could not read, or read only in converted form."""

from django.db import migrations, models


class Migration(migrations.Migration):

    dependencies = [
        ('brokers', '0024_partial_operations'),
    ]

    operations = [
        migrations.AddField(
            model_name='backupqueue',
            name='gaps',
            field=models.JSONField(default=list, help_text='Unreadable offsets. See adapters.gaps.Gap.'),
        ),
        migrations.AddField(
            model_name='backupqueue',
            name='converted',
            field=models.PositiveBigIntegerField(default=0, help_text='Messages converted from AMQP 1.0.'),
        ),
    ]
