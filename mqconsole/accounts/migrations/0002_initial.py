"""The relations that need the brokers app, which in turn needs the user model of the first migration."""

import django.db.models.deletion
from django.conf import settings
from django.db import migrations, models


class Migration(migrations.Migration):

    initial = True

    dependencies = [
        ('accounts', '0001_initial'),
        ('brokers', '0001_initial'),
    ]

    operations = [
        migrations.AddField(
            model_name='apitoken',
            name='clusters',
            field=models.ManyToManyField(blank=True, help_text='The clusters that the token can access, unless it has access to all clusters.', to='brokers.cluster'),
        ),
        migrations.AddField(
            model_name='apitoken',
            name='owner',
            field=models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='api_tokens', to=settings.AUTH_USER_MODEL),
        ),
        migrations.AddField(
            model_name='knownnetwork',
            name='user',
            field=models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='known_networks', to=settings.AUTH_USER_MODEL),
        ),
        migrations.AddConstraint(
            model_name='knownnetwork',
            constraint=models.UniqueConstraint(fields=('user', 'network'), name='one_row_per_user_network'),
        ),
    ]
