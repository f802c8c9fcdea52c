from django.db import migrations, models


class Migration(migrations.Migration):

    initial = True

    dependencies = [
    ]

    operations = [
        migrations.CreateModel(
            name='Event',
            fields=[
                ('seq', models.PositiveBigIntegerField(help_text='Sequence number, starting at 1, without gaps.', primary_key=True, serialize=False)),
                ('at', models.DateTimeField(db_index=True)),
                ('kind', models.CharField(db_index=True, help_text='The event type, such as operation.done or users.signed-in.', max_length=60)),
                ('actor', models.CharField(db_index=True, help_text='The username. Empty for actions of the console itself.', max_length=150)),
                ('token', models.CharField(help_text='The API token that was used, if any.', max_length=100)),
                ('address', models.CharField(help_text="The client's IP address.", max_length=45)),
                ('cluster', models.CharField(db_index=True, max_length=50)),
                ('subject', models.CharField(help_text='The object of the action.', max_length=700)),
                ('operation', models.PositiveBigIntegerField(db_index=True, null=True)),
                ('details', models.TextField(help_text='JSON.')),
                ('previous', models.CharField(max_length=64)),
                ('digest', models.CharField(max_length=64)),
            ],
            options={
                'ordering': ('-seq',),
                'default_permissions': ('view',),
            },
        ),
        migrations.CreateModel(
            name='Head',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('seq', models.PositiveBigIntegerField(default=0)),
                ('digest', models.CharField(default='0000000000000000000000000000000000000000000000000000000000000000', max_length=64)),
            ],
            options={
                'default_permissions': (),
            },
        ),
    ]
