import brokers.framework.db.encrypted_fields
import django.db.models.deletion
import django.utils.timezone
import uuid
from django.conf import settings
from django.db import migrations, models


class Migration(migrations.Migration):

    initial = True

    dependencies = [
        ('brokers', '0001_initial'),
        migrations.swappable_dependency(settings.AUTH_USER_MODEL),
    ]

    operations = [
        migrations.CreateModel(
            name='Channel',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('name', models.CharField(max_length=100, unique=True)),
                ('kind', models.CharField(choices=[('email', 'e-mail'), ('webhook', 'webhook'), ('apprise', 'chat or pager (Apprise)')], max_length=10)),
                ('settings', brokers.framework.db.encrypted_fields.EncryptedJSONField(default=dict)),
                ('enabled', models.BooleanField(default=True)),
                ('failing_since', models.DateTimeField(editable=False, help_text='The start of the current run of failures. Empty if the last attempt succeeded.', null=True)),
                ('created', models.DateTimeField(default=django.utils.timezone.now)),
            ],
            options={
                'ordering': ('name',),
            },
        ),
        migrations.CreateModel(
            name='Heartbeat',
            fields=[
                ('name', models.CharField(max_length=30, primary_key=True, serialize=False)),
                ('at', models.DateTimeField()),
                ('lease', models.CharField(blank=True, db_default='', help_text='The lease token of the active instance.', max_length=32)),
                ('leased_until', models.DateTimeField(help_text='When the lease expires.', null=True)),
            ],
            options={
                'ordering': ('name',),
            },
        ),
        migrations.CreateModel(
            name='Alert',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('subject_kind', models.CharField(choices=[('cluster', 'cluster'), ('node', 'node'), ('queue', 'queue'), ('console', 'console service')], max_length=10)),
                ('subject', models.CharField(help_text="The subject's name; empty for the cluster itself.", max_length=600)),
                ('state', models.CharField(choices=[('pending', 'pending'), ('firing', 'firing'), ('acknowledged', 'acknowledged'), ('resolved', 'resolved')], default='pending', max_length=12)),
                ('severity', models.CharField(choices=[('info', 'info'), ('warning', 'warning'), ('critical', 'critical')], max_length=10)),
                ('labels', models.JSONField(default=dict)),
                ('value', models.FloatField(help_text='The most recently measured value.', null=True)),
                ('fired_value', models.FloatField(help_text='The value when the alert fired.', null=True)),
                ('text', models.TextField(help_text='A description of the problem, including the value.')),
                ('backlog', models.JSONField(help_text='The diagnosis of a growing queue, if the rule makes one: see monitoring.alerts.rules.backlog.', null=True)),
                ('affected', models.JSONField(default=dict, help_text='The state of each object that the metric counts: see monitoring.alerts.rules.affected.')),
                ('silenced', models.BooleanField(default=False, help_text='A silence or maintenance window currently covers the alert.')),
                ('notified', models.BooleanField(default=False, help_text='The firing alert was passed to the routes: it was not silenced and had no cause.')),
                ('flapping', models.BooleanField(default=False)),
                ('started', models.DateTimeField(default=django.utils.timezone.now, help_text='When the condition first became true.')),
                ('onset', models.DateTimeField(help_text='For a rate rule, when the metric began to change.', null=True)),
                ('fired', models.DateTimeField(null=True)),
                ('acknowledged', models.DateTimeField(null=True)),
                ('note', models.CharField(blank=True, help_text='The note entered with the acknowledgment.', max_length=300)),
                ('clear_since', models.DateTimeField(help_text='When the condition stopped being true.', null=True)),
                ('resolved', models.DateTimeField(null=True)),
                ('changed', models.DateTimeField(auto_now=True, db_index=True)),
                ('acknowledged_by', models.ForeignKey(blank=True, null=True, on_delete=django.db.models.deletion.SET_NULL, related_name='+', to=settings.AUTH_USER_MODEL)),
                ('cause', models.ForeignKey(blank=True, help_text='The alert that causes this one. Related alerts send no separate notifications.', null=True, on_delete=django.db.models.deletion.SET_NULL, related_name='effects', to='monitoring.alert')),
                ('cluster', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='alerts', to='brokers.cluster')),
            ],
            options={
                'ordering': ('-started', '-pk'),
                'permissions': (('handle_alert', 'Can acknowledge and silence alerts'),),
            },
        ),
        migrations.CreateModel(
            name='AlertChange',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('state', models.CharField(choices=[('pending', 'pending'), ('firing', 'firing'), ('acknowledged', 'acknowledged'), ('resolved', 'resolved')], max_length=12)),
                ('text', models.TextField()),
                ('at', models.DateTimeField(db_index=True, default=django.utils.timezone.now)),
                ('notified', models.BooleanField(default=False, help_text='Notifications for this change have been enqueued.')),
                ('alert', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='changes', to='monitoring.alert')),
                ('changed_by', models.ForeignKey(blank=True, null=True, on_delete=django.db.models.deletion.SET_NULL, related_name='+', to=settings.AUTH_USER_MODEL)),
            ],
            options={
                'ordering': ('-at', '-pk'),
            },
        ),
        migrations.CreateModel(
            name='Collection',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('lease', models.CharField(blank=True, help_text='The lease token of the active collector.', max_length=32)),
                ('leased_until', models.DateTimeField(help_text='When the lease expires.', null=True)),
                ('rolled_up_until', models.JSONField(default=dict, help_text='Tier -> the Unix time up to which its blocks are created.')),
                ('deleted_until', models.JSONField(default=dict, help_text='Tier -> the Unix time up to which its blocks are deleted.')),
                ('cluster', models.OneToOneField(on_delete=django.db.models.deletion.CASCADE, related_name='collection', to='brokers.cluster')),
            ],
            options={
                'abstract': False,
            },
        ),
        migrations.CreateModel(
            name='MaintenanceWindow',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('subject_kind', models.CharField(blank=True, choices=[('cluster', 'cluster'), ('node', 'node'), ('queue', 'queue'), ('console', 'console service')], max_length=10)),
                ('subject', models.CharField(default='*', help_text='Patterns of subject names.', max_length=600)),
                ('labels', models.JSONField(blank=True, default=dict, help_text='Labels that an alert must have.')),
                ('reason', models.CharField(max_length=300)),
                ('starts', models.DateTimeField(default=django.utils.timezone.now)),
                ('ends', models.DateTimeField(db_index=True)),
                ('created', models.DateTimeField(default=django.utils.timezone.now)),
                ('weekly', models.BooleanField(default=False)),
                ('zone', models.CharField(default='UTC', max_length=60)),
                ('cluster', models.ForeignKey(blank=True, help_text='Leave empty for all clusters.', null=True, on_delete=django.db.models.deletion.CASCADE, to='brokers.cluster')),
                ('created_by', models.ForeignKey(null=True, on_delete=django.db.models.deletion.SET_NULL, related_name='+', to=settings.AUTH_USER_MODEL)),
            ],
            options={
                'ordering': ('-ends', '-pk'),
                'abstract': False,
            },
        ),
        migrations.CreateModel(
            name='Notification',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('escalated', models.BooleanField(default=False, help_text='Sent as an escalation of an unacknowledged alert, not because of a state change.')),
                ('key', models.UUIDField(default=uuid.uuid4, editable=False, help_text='The idempotency key, by which a receiver detects duplicates.', unique=True)),
                ('batch', models.UUIDField(editable=False, help_text='The key of the message that combines this notification with others.', null=True)),
                ('payload', models.JSONField(default=dict, help_text='The content, fixed when the notification was enqueued.')),
                ('state', models.CharField(choices=[('waiting', 'waiting'), ('sending', 'sending'), ('delivered', 'delivered'), ('failed', 'failed'), ('dropped', 'canceled')], default='waiting', max_length=10)),
                ('due', models.DateTimeField(default=django.utils.timezone.now, help_text='The time of the next attempt.')),
                ('retrying_since', models.DateTimeField(default=django.utils.timezone.now, editable=False, help_text='The start of the retry period.')),
                ('attempts', models.PositiveIntegerField(default=0)),
                ('lease', models.CharField(blank=True, help_text='The lease token of the current sender.', max_length=32)),
                ('leased_until', models.DateTimeField(null=True)),
                ('created', models.DateTimeField(default=django.utils.timezone.now)),
                ('delivered', models.DateTimeField(null=True)),
                ('alert', models.ForeignKey(help_text="The change's alert.", null=True, on_delete=django.db.models.deletion.CASCADE, related_name='notifications', to='monitoring.alert')),
                ('change', models.ForeignKey(help_text='Empty for a test notification.', null=True, on_delete=django.db.models.deletion.CASCADE, related_name='notifications', to='monitoring.alertchange')),
                ('channel', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='notifications', to='monitoring.channel')),
            ],
            options={
                'ordering': ('-created', '-pk'),
            },
        ),
        migrations.CreateModel(
            name='Delivery',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('at', models.DateTimeField(db_index=True, default=django.utils.timezone.now)),
                ('ok', models.BooleanField()),
                ('detail', models.TextField(blank=True, help_text="The receiver's response or the error, without secrets.")),
                ('seconds', models.FloatField(null=True)),
                ('notification', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='deliveries', to='monitoring.notification')),
            ],
            options={
                'verbose_name_plural': 'deliveries',
                'ordering': ('-at', '-pk'),
            },
        ),
        migrations.CreateModel(
            name='Route',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('position', models.PositiveSmallIntegerField(default=0)),
                ('min_severity', models.CharField(choices=[('info', 'info'), ('warning', 'warning'), ('critical', 'critical')], default='warning', max_length=10)),
                ('labels', models.JSONField(blank=True, default=dict, help_text='Labels that an alert must have.')),
                ('send_resolved', models.BooleanField(default=True, help_text='Also notify when the alert resolves.')),
                ('after', models.PositiveIntegerField(default=0, help_text='Escalation delay: notify only if the alert is still unacknowledged after this many seconds.')),
                ('enabled', models.BooleanField(default=True)),
                ('channel', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='routes', to='monitoring.channel')),
            ],
            options={
                'ordering': ('position', 'pk'),
            },
        ),
        migrations.CreateModel(
            name='Rule',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('name', models.CharField(max_length=100, unique=True)),
                ('slug', models.SlugField(help_text='Identifies the rule in exports and names its runbook.', unique=True)),
                ('description', models.TextField(blank=True)),
                ('builtin', models.BooleanField(default=False, help_text='The rule is built into the console.')),
                ('enabled', models.BooleanField(default=True)),
                ('kind', models.CharField(choices=[('threshold', 'threshold'), ('rate', 'rate of change'), ('absence', 'absence'), ('forecast', 'forecast')], default='threshold', max_length=10)),
                ('subject_kind', models.CharField(choices=[('cluster', 'cluster'), ('node', 'node'), ('queue', 'queue'), ('console', 'console service')], max_length=10)),
                ('scope', models.CharField(default='*', help_text='Subject names to include: comma-separated patterns with * and ? wildcards.', max_length=300)),
                ('excluded', models.CharField(blank=True, help_text='Patterns of subject names to exclude.', max_length=300)),
                ('metric', models.CharField(max_length=50)),
                ('comparison', models.CharField(choices=[('above', 'above'), ('below', 'below')], default='above', max_length=5)),
                ('threshold', models.FloatField(default=0.0)),
                ('clear_threshold', models.FloatField(blank=True, help_text='Recovery threshold at which a firing alert resolves. Defaults to the threshold.', null=True)),
                ('limit', models.FloatField(blank=True, help_text='The limit that a forecast predicts reaching.', null=True)),
                ('window', models.PositiveIntegerField(default=300, help_text='The evaluation window in seconds.')),
                ('only_metric', models.CharField(blank=True, help_text='The metric of an optional second condition that must also be true.', max_length=50)),
                ('only_comparison', models.CharField(blank=True, choices=[('above', 'above'), ('below', 'below')], max_length=5)),
                ('only_threshold', models.FloatField(blank=True, null=True)),
                ('duration', models.PositiveIntegerField(default=0, help_text='Seconds the condition must be true before the alert fires.')),
                ('keep_firing', models.PositiveIntegerField(default=0, help_text='Seconds the condition must be false before the alert resolves. Reduces flapping.')),
                ('severity', models.CharField(choices=[('info', 'info'), ('warning', 'warning'), ('critical', 'critical')], default='warning', max_length=10)),
                ('labels', models.JSONField(blank=True, default=dict)),
                ('applied_defaults', models.JSONField(default=dict, editable=False, help_text='For a built-in rule, the defaults that were last applied.')),
                ('changed', models.DateTimeField(auto_now=True)),
                ('cluster', models.ForeignKey(blank=True, help_text='Leave empty for all clusters.', null=True, on_delete=django.db.models.deletion.CASCADE, to='brokers.cluster')),
            ],
            options={
                'ordering': ('name',),
            },
        ),
        migrations.AddField(
            model_name='alert',
            name='rule',
            field=models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='alerts', to='monitoring.rule'),
        ),
        migrations.CreateModel(
            name='Series',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('kind', models.CharField(choices=[('cluster', 'cluster'), ('node', 'node'), ('queue', 'queue'), ('console', 'console service')], max_length=10)),
                ('name', models.CharField(blank=True, max_length=600)),
                ('created', models.DateTimeField(default=django.utils.timezone.now)),
                ('cluster', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='series', to='brokers.cluster')),
            ],
            options={
                'verbose_name_plural': 'series',
                'ordering': ('kind', 'name'),
            },
        ),
        migrations.CreateModel(
            name='Block',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('tier', models.PositiveSmallIntegerField(help_text='The resolution in seconds per value.')),
                ('start', models.PositiveBigIntegerField(help_text='Unix timestamp of the start.')),
                ('end', models.PositiveBigIntegerField(help_text='Unix timestamp of the end (exclusive).')),
                ('data', models.BinaryField()),
                ('series', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='blocks', to='monitoring.series')),
            ],
        ),
        migrations.CreateModel(
            name='Silence',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('subject_kind', models.CharField(blank=True, choices=[('cluster', 'cluster'), ('node', 'node'), ('queue', 'queue'), ('console', 'console service')], max_length=10)),
                ('subject', models.CharField(default='*', help_text='Patterns of subject names.', max_length=600)),
                ('labels', models.JSONField(blank=True, default=dict, help_text='Labels that an alert must have.')),
                ('reason', models.CharField(max_length=300)),
                ('starts', models.DateTimeField(default=django.utils.timezone.now)),
                ('ends', models.DateTimeField(db_index=True)),
                ('created', models.DateTimeField(default=django.utils.timezone.now)),
                ('cluster', models.ForeignKey(blank=True, help_text='Leave empty for all clusters.', null=True, on_delete=django.db.models.deletion.CASCADE, to='brokers.cluster')),
                ('created_by', models.ForeignKey(null=True, on_delete=django.db.models.deletion.SET_NULL, related_name='+', to=settings.AUTH_USER_MODEL)),
                ('rule', models.ForeignKey(blank=True, null=True, on_delete=django.db.models.deletion.CASCADE, related_name='silences', to='monitoring.rule')),
            ],
            options={
                'ordering': ('-ends', '-pk'),
                'abstract': False,
            },
        ),
        migrations.CreateModel(
            name='LatestValues',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('kind', models.CharField(choices=[('cluster', 'cluster'), ('node', 'node'), ('queue', 'queue'), ('console', 'console service')], max_length=10)),
                ('at', models.FloatField(help_text='Unix timestamp of the values.')),
                ('names', models.BinaryField(default=bytes)),
                ('data', models.BinaryField(default=bytes)),
                ('affected', models.JSONField(default=dict, help_text='Metric -> the names of the objects that it counts.')),
                ('cluster', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='+', to='brokers.cluster')),
            ],
            options={
                'constraints': [models.UniqueConstraint(fields=('cluster', 'kind'), name='one_latest_per_kind')],
            },
        ),
        migrations.AddIndex(
            model_name='notification',
            index=models.Index(fields=['state', 'due'], name='monitoring__state_54b6c1_idx'),
        ),
        migrations.AddConstraint(
            model_name='notification',
            constraint=models.UniqueConstraint(fields=('change', 'channel', 'escalated'), name='one_notification_per_change_and_channel'),
        ),
        migrations.AddIndex(
            model_name='alert',
            index=models.Index(fields=['cluster', '-started'], name='monitoring__cluster_1d9313_idx'),
        ),
        migrations.AddConstraint(
            model_name='alert',
            constraint=models.UniqueConstraint(condition=models.Q(('resolved__isnull', True)), fields=('rule', 'cluster', 'subject_kind', 'subject'), name='one_open_alert_per_subject'),
        ),
        migrations.AddConstraint(
            model_name='series',
            constraint=models.UniqueConstraint(fields=('cluster', 'kind', 'name'), name='one_series_per_subject'),
        ),
        migrations.AddIndex(
            model_name='block',
            index=models.Index(fields=['tier', 'start'], name='monitoring__tier_96e541_idx'),
        ),
        migrations.AddConstraint(
            model_name='block',
            constraint=models.UniqueConstraint(fields=('series', 'tier', 'start'), name='one_block_per_time_and_series'),
        ),
    ]
