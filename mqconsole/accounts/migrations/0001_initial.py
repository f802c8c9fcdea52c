import brokers.framework.db.encrypted_fields
import django.contrib.auth.validators
import django.db.models.deletion
import django.utils.timezone
import mqconsole.accounts.models
from django.conf import settings
from django.db import migrations, models


class Migration(migrations.Migration):

    initial = True

    dependencies = [
        ('auth', '0012_alter_user_first_name_max_length'),
    ]

    operations = [
        migrations.CreateModel(
            name='User',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('password', models.CharField(max_length=128, verbose_name='password')),
                ('last_login', models.DateTimeField(blank=True, null=True, verbose_name='last login')),
                ('is_superuser', models.BooleanField(default=False, help_text='Designates that this user has all permissions without explicitly assigning them.', verbose_name='superuser status')),
                ('username', models.CharField(error_messages={'unique': 'A user with that username already exists.'}, help_text='Required. 150 characters or fewer. Letters, digits and @/./+/-/_ only.', max_length=150, unique=True, validators=[django.contrib.auth.validators.UnicodeUsernameValidator()], verbose_name='username')),
                ('first_name', models.CharField(blank=True, max_length=150, verbose_name='first name')),
                ('last_name', models.CharField(blank=True, max_length=150, verbose_name='last name')),
                ('email', models.EmailField(blank=True, max_length=254, verbose_name='email address')),
                ('is_staff', models.BooleanField(default=False, help_text='Designates whether the user can log into this admin site.', verbose_name='staff status')),
                ('is_active', models.BooleanField(default=True, help_text='Designates whether this user should be treated as active. Unselect this instead of deleting accounts.', verbose_name='active')),
                ('date_joined', models.DateTimeField(default=django.utils.timezone.now, verbose_name='date joined')),
                ('session_salt', models.CharField(default=mqconsole.accounts.models._new_session_salt, editable=False, help_text='A random value in the session hash. Changing it ends all sessions.', max_length=32)),
                ('groups', models.ManyToManyField(blank=True, help_text='The groups this user belongs to. A user will get all permissions granted to each of their groups.', related_name='user_set', related_query_name='user', to='auth.group', verbose_name='groups')),
                ('user_permissions', models.ManyToManyField(blank=True, help_text='Specific permissions for this user.', related_name='user_set', related_query_name='user', to='auth.permission', verbose_name='user permissions')),
            ],
            options={
                'verbose_name': 'user',
                'verbose_name_plural': 'users',
                'abstract': False,
            },
        ),
        migrations.CreateModel(
            name='ApiToken',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('name', models.CharField(help_text='The application that uses the token. The audit log shows this name.', max_length=80, verbose_name='name')),
                ('digest', models.CharField(editable=False, max_length=64, unique=True)),
                ('start', models.CharField(editable=False, help_text="The key's first characters.", max_length=12)),
                ('scope', models.CharField(choices=[('read', 'read: read-only access'), ('operate', 'operate: can also start operations'), ('admin', 'admin: can also run irreversible operations'), ('metrics', 'metrics: can read metrics for monitoring tools')], default='read', max_length=10, verbose_name='scope')),
                ('all_clusters', models.BooleanField(default=False, help_text='Includes clusters that are added later.', verbose_name='all clusters')),
                ('created', models.DateTimeField(default=django.utils.timezone.now)),
                ('expires', models.DateTimeField(verbose_name='expires')),
                ('last_used', models.DateTimeField(editable=False, null=True)),
                ('last_address', models.CharField(blank=True, editable=False, max_length=45)),
                ('reauthenticated', models.DateTimeField(editable=False, help_text='When the owner last re-authenticated for this token.', null=True)),
                ('revoked', models.DateTimeField(editable=False, null=True)),
            ],
            options={
                'ordering': ('-created', '-pk'),
            },
        ),
        migrations.CreateModel(
            name='FailedAttempt',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('account', models.CharField(db_index=True, help_text='A keyed hash, also of unknown names.', max_length=64)),
                ('network', models.CharField(db_index=True, max_length=45)),
                ('has_device_cookie', models.BooleanField()),
                ('at', models.DateTimeField(db_index=True, default=django.utils.timezone.now)),
            ],
            options={
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='KnownNetwork',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('network', models.CharField(max_length=45)),
                ('last_used', models.DateTimeField()),
            ],
            options={
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='ProviderGrant',
            fields=[
                ('user', models.OneToOneField(on_delete=django.db.models.deletion.CASCADE, primary_key=True, related_name='provider_grant', serialize=False, to=settings.AUTH_USER_MODEL)),
                ('tokens', brokers.framework.db.encrypted_fields.EncryptedJSONField(default=dict)),
                ('broker_fingerprint', models.CharField(blank=True, db_default='', default='', help_text="Identifies a broker user's password. Empty for single sign-on.", max_length=64)),
                ('confirmed', models.DateTimeField(help_text='The last confirmation. Empty after a rejection.', null=True)),
                ('checked', models.DateTimeField(help_text='The end of the last check, whatever its result.')),
                ('leased_until', models.DateTimeField(help_text='Set while a check is in progress.', null=True)),
            ],
            options={
                'default_permissions': (),
            },
        ),
    ]
