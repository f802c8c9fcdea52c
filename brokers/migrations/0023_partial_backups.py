"""Mark backups that finished without some unavailable queues."""

from django.db import migrations, models


class Migration(migrations.Migration):

    dependencies = [
        ('brokers', '0022_demo'),
    ]

    operations = [
        migrations.AddField(
            model_name='backup',
            name='partial',
            field=models.BooleanField(default=False, help_text='It finished without some unavailable queues.'),
        ),
    ]
