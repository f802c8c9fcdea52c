"""Make "partial" a state of operations. It used to be a flag in the result of a completed operation."""

from django.db import migrations, models


def mark_partial(apps, schema_editor):
    apps.get_model("brokers", "Operation").objects.filter(state="done", result__partial=True).update(state="partial")


def mark_done(apps, schema_editor):
    apps.get_model("brokers", "Operation").objects.filter(state="partial").update(state="done")


class Migration(migrations.Migration):

    dependencies = [
        ('brokers', '0023_partial_backups'),
    ]

    operations = [
        migrations.AlterField(
            model_name='operation',
            name='state',
            field=models.CharField(
                choices=[
                    ('planned', 'Planned'),
                    ('confirmed', 'Confirmed'),
                    ('running', 'Running'),
                    ('paused', 'Paused'),
                    ('done', 'Done'),
                    ('partial', 'Partial'),
                    ('failed', 'Failed'),
                    ('cancelled', 'Cancelled'),
                ],
                default='planned',
                max_length=10,
            ),
        ),
        migrations.RunPython(mark_partial, mark_done),
    ]
