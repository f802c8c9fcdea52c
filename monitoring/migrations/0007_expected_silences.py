from django.db import migrations, models


class Migration(migrations.Migration):

    dependencies = [
        ('monitoring', '0006_rule_diagnosis_filter'),
    ]

    operations = [
        migrations.AddField(
            model_name='silence',
            name='is_expected',
            field=models.BooleanField(db_default=False, default=False, help_text='The subject is the exact name of one queue or affected object, which raises no alert.'),
        ),
        migrations.AddField(
            model_name='silence',
            name='queue',
            field=models.CharField(blank=True, db_default='', default='', max_length=600),
        ),
        migrations.AddField(
            model_name='silence',
            name='vhost',
            field=models.CharField(blank=True, db_default='', default='', max_length=600),
        ),
    ]
