"""Add the Demo model."""

import django.db.models.deletion
import django.utils.timezone
from django.db import migrations, models


class Migration(migrations.Migration):

    dependencies = [
        ('brokers', '0021_histories_in_backups'),
    ]

    operations = [
        migrations.CreateModel(
            name='Demo',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('created', models.DateTimeField(default=django.utils.timezone.now)),
                ('started', models.DateTimeField(help_text='When the setup finished and traffic could start.', null=True)),
                ('backup_name', models.CharField(blank=True, help_text='The backup that the demo created.', max_length=80)),
                ('lease', models.CharField(blank=True, help_text='Token of the process that runs the clients.', max_length=32)),
                ('leased_until', models.DateTimeField(null=True)),
                ('cluster', models.OneToOneField(on_delete=django.db.models.deletion.CASCADE, related_name='+', to='brokers.cluster')),
            ],
            options={
                'default_permissions': (),
            },
        ),
    ]
