import django.db.models.deletion
import django.utils.timezone
from django.db import migrations, models


class Migration(migrations.Migration):

    dependencies = [
        ('brokers', '0009_identities'),
    ]

    operations = [
        migrations.CreateModel(
            name='TaskSubscription',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('vhost', models.CharField(max_length=255)),
                ('statistics', models.JSONField(default=dict)),
                ('error', models.TextField(blank=True, help_text='Why the collector is not connected.')),
                ('lease', models.CharField(blank=True, max_length=32)),
                ('leased_until', models.DateTimeField(null=True)),
                ('cluster', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='task_subscriptions', to='brokers.cluster')),
            ],
            options={
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='FailedTask',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('queue', models.CharField(max_length=255)),
                ('other_queues', models.JSONField(help_text='The alternatives, if the queue is uncertain.', null=True)),
                ('task_id', models.CharField(max_length=200)),
                ('name', models.CharField(blank=True, max_length=200)),
                ('exception_type', models.CharField(blank=True, max_length=100)),
                ('state', models.CharField(choices=[('failed', 'Failed'), ('retried', 'Retried'), ('succeeded', 'Succeeded')], default='failed', max_length=10)),
                ('failed', models.DateTimeField(db_index=True, default=django.utils.timezone.now)),
                ('worker', models.CharField(blank=True, max_length=200)),
                ('retries', models.PositiveIntegerField(null=True)),
                ('args', models.TextField(blank=True)),
                ('kwargs', models.TextField(blank=True)),
                ('exception', models.TextField(blank=True)),
                ('traceback', models.TextField(blank=True)),
                ('subscription', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='failures', to='brokers.tasksubscription')),
            ],
            options={
                'ordering': ('-pk',),
                'default_permissions': (),
            },
        ),
        migrations.AddConstraint(
            model_name='tasksubscription',
            constraint=models.UniqueConstraint(fields=('cluster', 'vhost'), name='one_task_subscription'),
        ),
        migrations.AddConstraint(
            model_name='failedtask',
            constraint=models.UniqueConstraint(fields=('subscription', 'task_id'), name='one_failure_per_task'),
        ),
    ]
