import brokers.framework.db.encrypted_fields
import django.db.models.deletion
import django.utils.timezone
from django.conf import settings
from django.db import migrations, models


class Migration(migrations.Migration):

    initial = True

    dependencies = [
        ('auth', '0012_alter_user_first_name_max_length'),
        migrations.swappable_dependency(settings.AUTH_USER_MODEL),
    ]

    operations = [
        migrations.CreateModel(
            name='BrokerUser',
            fields=[
                ('name', models.CharField(max_length=255, primary_key=True, serialize=False)),
            ],
            options={
                'verbose_name': 'broker user',
                'verbose_name_plural': 'broker users',
                'managed': False,
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='Cluster',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('slug', models.SlugField(help_text='Identifies the cluster in URLs.', unique=True)),
                ('name', models.CharField(max_length=100)),
                ('kind', models.CharField(choices=[('embedded', 'embedded'), ('rabbitmq', 'RabbitMQ')], default='embedded', max_length=20)),
                ('settings', brokers.framework.db.encrypted_fields.EncryptedJSONField(blank=True, default=dict, help_text='Connection settings. Empty for the embedded cluster.')),
                ('created', models.DateTimeField(auto_now_add=True)),
            ],
            options={
                'ordering': ('name',),
                'permissions': (('operate_cluster', 'Can operate clusters: fail over, drain, replay, back up ...'), ('read_messages', 'Can read message bodies, properties and headers')),
            },
        ),
        migrations.CreateModel(
            name='MessageSchema',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('format', models.CharField(choices=[('avro', 'Avro'), ('protobuf', 'Protobuf')], max_length=10, verbose_name='format')),
                ('content_type', models.CharField(blank=True, help_text='The content type of the messages. Leave empty to match any.', max_length=255, verbose_name='content type')),
                ('queues', models.CharField(blank=True, help_text='A queue name or a pattern such as orders.*. Leave empty for all queues.', max_length=255, verbose_name='queues')),
                ('message_type', models.CharField(blank=True, help_text='The fully qualified Protobuf message name, such as shop.Order.', max_length=255, verbose_name='message type')),
                ('definition', models.BinaryField()),
            ],
            options={
                'verbose_name': 'message schema',
                'verbose_name_plural': 'message schemas',
                'ordering': ('pk',),
            },
        ),
        migrations.CreateModel(
            name='Retention',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('kind', models.CharField(max_length=20, unique=True)),
                ('seconds', models.PositiveBigIntegerField()),
                ('changed', models.DateTimeField(auto_now=True)),
            ],
            options={
                'ordering': ('kind',),
            },
        ),
        migrations.CreateModel(
            name='Archive',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('name', models.CharField(help_text='Folder name in the backup store.', max_length=80, unique=True)),
                ('store', models.CharField(blank=True, help_text='Storage URL. Empty to use the backup store.', max_length=500)),
                ('encrypted', models.BooleanField(default=False)),
                ('enabled', models.BooleanField(default=True)),
                ('base_hours', models.PositiveSmallIntegerField(default=6, help_text='Hours between base snapshots of a queue.')),
                ('keep_days', models.PositiveSmallIntegerField(default=7, help_text='Retention period in days.')),
                ('complete', models.DateTimeField(help_text='The time up to which all queues are archived.', null=True)),
                ('earliest', models.DateTimeField(help_text='The earliest restorable point in time.', null=True)),
                ('round', models.PositiveBigIntegerField(default=0, help_text='Number of the last round written.')),
                ('queues', models.PositiveIntegerField(default=0)),
                ('behind', models.PositiveIntegerField(default=0, help_text='Number of queues whose archive is lagging.')),
                ('timeline', models.PositiveIntegerField(default=1, help_text='Number of the current timeline.')),
                ('gaps', models.JSONField(default=list, help_text='Uncovered time ranges. See backup_storage.archive.coverage.Gap.')),
                ('written', models.PositiveBigIntegerField(default=0, help_text='Total bytes written.')),
                ('problem', models.TextField(blank=True, help_text='The error that is stalling the archive.')),
                ('lease', models.CharField(blank=True, help_text='Token of the process that is writing the archive.', max_length=32)),
                ('leased_until', models.DateTimeField(help_text='When the lease expires.', null=True)),
                ('since', models.DateTimeField(default=django.utils.timezone.now, help_text='When archiving was enabled.')),
                ('created', models.DateTimeField(default=django.utils.timezone.now)),
                ('cluster', models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, related_name='archives', to='brokers.cluster')),
            ],
            options={
                'ordering': ('-created', '-pk'),
            },
        ),
        migrations.CreateModel(
            name='DeletedQueue',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('group', models.PositiveBigIntegerField(help_text="ID of the queue's Raft group.")),
                ('vhost', models.CharField(max_length=255)),
                ('name', models.CharField(max_length=255)),
                ('deleted', models.DateTimeField(help_text='When the archiver found the queue missing.')),
                ('last_archived', models.FloatField(help_text='The last archived Unix time at which the queue existed.')),
                ('archive', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='deletions', to='brokers.archive')),
            ],
            options={
                'ordering': ('-deleted', '-pk'),
            },
        ),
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
        migrations.CreateModel(
            name='Event',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('severity', models.CharField(choices=[('info', 'Info'), ('warning', 'Warning')], max_length=10)),
                ('subject', models.CharField(blank=True, help_text="The queue's name.", max_length=600)),
                ('node', models.CharField(blank=True, help_text='The node that stopped or recovered, or whose failure caused the leader change.', max_length=600)),
                ('text', models.TextField()),
                ('started', models.DateTimeField(db_index=True, default=django.utils.timezone.now)),
                ('changed', models.DateTimeField(auto_now=True, db_index=True)),
                ('cluster', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='events', to='brokers.cluster')),
            ],
            options={
                'ordering': ('-started', '-pk'),
            },
        ),
        migrations.CreateModel(
            name='Operation',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('kind', models.CharField(max_length=40)),
                ('target', models.CharField(help_text='Display name of the target resource.', max_length=600)),
                ('params', models.JSONField(default=dict)),
                ('plan', models.JSONField(default=dict, help_text='The plan that was shown to the operator.')),
                ('state', models.CharField(choices=[('planned', 'Planned'), ('confirmed', 'Confirmed'), ('running', 'Running'), ('paused', 'Paused'), ('done', 'Done'), ('partial', 'Partial'), ('failed', 'Failed'), ('cancelled', 'Cancelled')], default='planned', max_length=10)),
                ('progress', models.PositiveSmallIntegerField(default=0, help_text='Percent.')),
                ('step', models.TextField(blank=True, help_text='The current or last step.')),
                ('result', models.JSONField(default=dict)),
                ('error', models.TextField(blank=True)),
                ('reason', models.CharField(blank=True, help_text='The reason given by the operator.', max_length=300)),
                ('request', models.CharField(blank=True, help_text="The client's optional idempotency key for the request.", max_length=64)),
                ('cursor', models.JSONField(default=dict, help_text='The position from which a background operation resumes.')),
                ('control_request', models.CharField(blank=True, choices=[('pause', 'Pause'), ('cancel', 'Cancel')], max_length=10)),
                ('rate', models.PositiveIntegerField(help_text='Maximum units per second. Empty for no limit.', null=True)),
                ('finished_units', models.PositiveBigIntegerField(default=0, help_text='Messages or bytes processed so far.')),
                ('total_units', models.PositiveBigIntegerField(help_text='Total messages or bytes, if known.', null=True)),
                ('lease', models.CharField(blank=True, help_text='Token of the process that is running the operation.', max_length=32)),
                ('leased_until', models.DateTimeField(help_text='When the lease expires.', null=True)),
                ('attempts', models.PositiveIntegerField(default=0, help_text='Attempts since the last run that ended cleanly.')),
                ('created', models.DateTimeField(db_index=True, default=django.utils.timezone.now)),
                ('started', models.DateTimeField(null=True)),
                ('finished', models.DateTimeField(null=True)),
                ('changed', models.DateTimeField(auto_now=True, db_index=True)),
                ('cluster', models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, related_name='operations', to='brokers.cluster')),
                ('created_by', models.ForeignKey(null=True, on_delete=django.db.models.deletion.PROTECT, related_name='operations', to=settings.AUTH_USER_MODEL)),
            ],
            options={
                'ordering': ('-created', '-pk'),
            },
        ),
        migrations.CreateModel(
            name='Backup',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('name', models.CharField(help_text='Folder name in the backup store.', max_length=80, unique=True)),
                ('scheduled', models.BooleanField(default=False)),
                ('created', models.DateTimeField(db_index=True, default=django.utils.timezone.now)),
                ('cut', models.DateTimeField(help_text='The point in time that the backup captures.', null=True)),
                ('completed', models.DateTimeField(help_text='Empty if the backup is in progress or failed.', null=True)),
                ('definitions', models.JSONField(default=dict, help_text='Manifest entry for the definitions file.')),
                ('skipped_queues', models.JSONField(default=list, help_text='Requested queues that the backup omits, with reasons.')),
                ('partial', models.BooleanField(default=False, help_text='The backup finished without some unavailable queues.')),
                ('cluster_uid', models.CharField(blank=True, max_length=64)),
                ('messages', models.PositiveBigIntegerField(default=0)),
                ('size', models.PositiveBigIntegerField(default=0, help_text='Total size of message bodies, in bytes.')),
                ('stored', models.PositiveBigIntegerField(default=0, help_text='Total size of stored files, in bytes.')),
                ('removed_messages', models.PositiveBigIntegerField(default=0, help_text='Messages that were settled and discarded before they could be read.')),
                ('encrypted', models.BooleanField(default=False)),
                ('verified', models.DateTimeField(help_text='When the backup was last verified by a test restore.', null=True)),
                ('problem', models.TextField(blank=True, help_text='The error from the last verification.')),
                ('damage', models.TextField(blank=True, help_text='The file that the last check of the store missed.')),
                ('cluster', models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, related_name='backups', to='brokers.cluster')),
                ('operation', models.OneToOneField(help_text='The operation that creates the backup.', null=True, on_delete=django.db.models.deletion.PROTECT, related_name='backup', to='brokers.operation')),
            ],
            options={
                'ordering': ('-created', '-pk'),
            },
        ),
        migrations.CreateModel(
            name='RoleLimit',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('clusters', models.CharField(default='*', max_length=300, verbose_name='clusters')),
                ('vhosts', models.CharField(default='*', max_length=300, verbose_name='virtual hosts')),
                ('queues', models.CharField(default='*', max_length=300, verbose_name='queues')),
                ('role', models.OneToOneField(on_delete=django.db.models.deletion.CASCADE, related_name='limit', to='auth.group')),
            ],
        ),
        migrations.CreateModel(
            name='SavedView',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('page', models.CharField(help_text='The URL name of the list.', max_length=20)),
                ('name', models.CharField(max_length=60)),
                ('query', models.CharField(blank=True, max_length=2000)),
                ('owner', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='saved_views', to=settings.AUTH_USER_MODEL)),
            ],
            options={
                'ordering': ('name',),
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='BackupQueue',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('number', models.PositiveIntegerField()),
                ('vhost', models.CharField(max_length=255)),
                ('name', models.CharField(max_length=255)),
                ('delayed', models.BooleanField(default=False, help_text='These are the pending messages of a delayed exchange.')),
                ('arguments', models.JSONField(default=dict)),
                ('group', models.PositiveBigIntegerField()),
                ('nodes', models.JSONField(default=list)),
                ('runs', models.BinaryField(default=bytes, help_text='Positions yet to be read, as pairs of u64.')),
                ('parts', models.JSONField(default=list)),
                ('messages', models.PositiveBigIntegerField(default=0)),
                ('size', models.PositiveBigIntegerField(default=0)),
                ('removed_messages', models.PositiveBigIntegerField(default=0)),
                ('gaps', models.JSONField(default=list, help_text='Unreadable offsets. See adapters.stream_gaps.Gap.')),
                ('converted', models.PositiveBigIntegerField(default=0, help_text='Messages converted from AMQP 1.0.')),
                ('depth', models.PositiveBigIntegerField(default=0, help_text='Queue depth at the time of the cut.')),
                ('time_index', models.JSONField(default=list, help_text='For a history or stream: pairs of a Unix time and the position of its first message.')),
                ('pause', models.JSONField(help_text="An operator's pause, as recovered from an archive.", null=True)),
                ('done', models.BooleanField(default=False)),
                ('backup', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='queues', to='brokers.backup')),
            ],
            options={
                'ordering': ('number',),
                'constraints': [models.UniqueConstraint(fields=('backup', 'number'), name='one_queue_per_number')],
            },
        ),
        migrations.CreateModel(
            name='BackupSchedule',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('every', models.PositiveIntegerField(default=1440, help_text='Minutes between backups.')),
                ('keep_last', models.PositiveSmallIntegerField(default=7, help_text='Number of most recent backups to keep, regardless of their date.')),
                ('keep_daily', models.PositiveSmallIntegerField(default=7)),
                ('keep_weekly', models.PositiveSmallIntegerField(default=4)),
                ('keep_monthly', models.PositiveSmallIntegerField(default=6)),
                ('enabled', models.BooleanField(default=True)),
                ('due', models.DateTimeField(default=django.utils.timezone.now, help_text='When the next backup is due.')),
                ('created', models.DateTimeField(default=django.utils.timezone.now)),
                ('cluster', models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, related_name='backup_schedules', to='brokers.cluster')),
            ],
            options={
                'constraints': [models.UniqueConstraint(fields=('cluster',), name='one_backup_schedule_per_cluster')],
            },
        ),
        migrations.AddConstraint(
            model_name='archive',
            constraint=models.UniqueConstraint(condition=models.Q(('enabled', True)), fields=('cluster',), name='one_enabled_archive_per_cluster'),
        ),
        migrations.AddConstraint(
            model_name='deletedqueue',
            constraint=models.UniqueConstraint(fields=('archive', 'group', 'last_archived'), name='one_row_per_deletion'),
        ),
        migrations.AddIndex(
            model_name='operation',
            index=models.Index(fields=['cluster', '-created'], name='brokers_ope_cluster_52c93c_idx'),
        ),
        migrations.AddConstraint(
            model_name='operation',
            constraint=models.UniqueConstraint(condition=models.Q(('state__in', ('confirmed', 'running', 'paused'))), fields=('cluster', 'kind', 'target'), name='one_open_operation_per_target'),
        ),
        migrations.AddConstraint(
            model_name='operation',
            constraint=models.UniqueConstraint(condition=models.Q(('request', ''), _negated=True), fields=('created_by', 'request'), name='unique_operation_per_request'),
        ),
        migrations.AddConstraint(
            model_name='savedview',
            constraint=models.UniqueConstraint(fields=('owner', 'page', 'name'), name='one_saved_view_per_name'),
        ),
    ]
